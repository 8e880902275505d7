"""Installed actors: each actor's operator and worker, and the state that it leaves when it stops."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from meshfold_actors.actor import HOOKS, Native, NativeActor, Wiring, function_of
from meshfold_actors.report import NetworkEvent, Reports, clear_stop
from meshfold_actors.runtime.definition import definition_of
from meshfold_actors.runtime.inbox import describe_inbox
from meshfold_actors.runtime.state_shape import StateShape
from meshfold_actors.runtime.step import Checkpointed, LocalStep
from meshfold_actors.runtime.stream_step import StreamStep
from meshfold_actors.runtime.template_supervisor import TemplateSupervisor
from meshfold_actors.runtime.worker import Worker
from meshfold_actors.state import Memory
from meshfold_core.errors import WiringError
from meshfold_core.model.failure_policy import Skip
from meshfold_core.operators.engine_spec import EngineSpec
from meshfold_core.operators.operator import Background, Installed, folds_of, install
from meshfold_core.operators.stage import Fold, Stage
from meshfold_native import (
    detach,
    load_operator,
    redrive_operator,
    run_timers,
    save_operator,
    waiting_in,
)

if TYPE_CHECKING:
    from meshfold_actors.design.member import Member
    from meshfold_actors.runtime.stream_ports import StreamPorts
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.failure_policy import Policy
    from meshfold_core.model.route import Route
    from meshfold_core.operators.actor_shape import ActorShape

__all__ = ("Host", "InstalledActor", "Saved")

#: The form of the state of all actors that have a `ActorStep`.
_INBOX: Final = "inbox"
#: A number that no operator has.
_NO_OPERATOR: Final = 2**32 - 1


@dataclass(frozen=True, slots=True)
class Host:
    """What the actors of a network share.

    :param changed: notifies the store that there is something to write. None: the network has no store
    """

    graph: Kernel
    network: str
    reports: Reports
    changed: Callable[[], None] | None
    streams: StreamPorts


@dataclass(frozen=True, slots=True)
class Saved:
    """A snapshot of an actor, taken between two turns.

    :param form: only an actor with the same form can load `stages`
    :param waiting: how many events, ticks, results and dead letters wait in it
    :param queued: whether it needs a worker for them
    """

    form: str
    stages: list[bytes]
    memory: Memory
    waiting: int
    queued: bool


class InstalledActor(Background):
    """An actor as an operator.

    Install it, and then start and open its worker, if it has one. Or use `start_early`.
    """

    __slots__ = (
        "_began",
        "_form",
        "_host",
        "_problems",
        "_shape",
        "_supervisor",
        "member",
        "name",
        "number",
        "step",
        "wiring",
        "worker",
    )

    def __init__(self, host: Host, name: str, member: Member, wiring: Wiring) -> None:
        self._host = host
        self._problems = host.graph.problems.part(f"{host.network}/{name}")
        self.name = name
        self.member = member
        self.wiring = wiring
        self.step: LocalStep | None = None
        self.worker: Worker | None = None
        self._supervisor: TemplateSupervisor | None = None
        #: the state that it began with, and the one that this was created from
        self._began = (member.memory, member.memory)
        self.number = _NO_OPERATOR
        self._form = ""
        self._shape: StateShape | None = None
        member.actor.wiring = wiring

    def start_early(self, memory: Memory | None) -> None:
        """Start the worker before the actor is installed.

        What it sends waits. Call `install` or `cancel` next.

        :param memory: the state that it continues with
        :raises Exception: what the method `start` of the actor raised
        """
        self._continue_with(memory)
        self._make_step(queued=True)
        if self.worker is not None:
            self.worker.start()

    def cancel(self) -> None:
        """Stop an actor that has started early, and is not installed."""
        if self.step is not None:
            self.step.number = _NO_OPERATOR
        self.close()

    def _continue_with(self, memory: Memory | None) -> None:
        if memory is None or memory is self._began[1]:
            return
        if self.worker is not None and self.worker.start_used_state():
            raise self._cannot_continue("its state has changed while it started")
        self._began = (self.member.memory.taking(memory), memory)
        if self.step is not None:
            self.step.memory = self._began[0]

    def install(self, saved: Saved | None) -> None:
        """Install the operator. Call it between two turns.

        :param saved: what it continues with
        :raises WiringError: if it would create a cycle, or cannot take the events that wait;
            nothing was installed
        """
        host = self._host
        name = self.name
        member = self.member
        self._continue_with(None if saved is None else saved.memory)
        if isinstance(member.actor, NativeActor):
            native = member.actor.native()
            self._form = " ".join([member.spec.use, *(stage.kind for stage in native.stages)])
            if native.stages[-1].kind == "template":
                self._supervisor = TemplateSupervisor(
                    host.graph, name, member.policies, host.reports, self._problems
                )
                native = self._supervisor.supervised(native)
            self.number = self._install_stages(native)
        elif (function := self._plain_function(saved)) is not None:
            stage = Stage("foreign", {"way": "map"}, function=function)
            self.number = self._install_stages(Native([stage], *member.ports))
            self._form = "function"
        else:
            step = self.step or self._make_step(queued=saved is not None and saved.queued)
            self.number = self._install_step(step)
            self._form = _INBOX
        try:
            if saved is not None:
                self._load(saved)
        except WiringError:
            self.remove()
            raise

    def _plain_function(self, saved: Saved | None) -> Callable[..., Any] | None:
        """Return the function of an actor that needs no ticks, because it only maps one value to a scalar."""
        member = self.member
        direct = member.run == "inline" and member.policies == [Skip()] and self._host.changed is None
        maps = len(member.inputs) == len(member.outputs) == 1 and all(
            port.schema.codec is None for port in member.outputs.values()
        )
        has_ticks = self.wiring.reports_ticks or (saved is not None and saved.waiting)
        return function_of(member.actor) if direct and maps and not has_ticks else None

    def _make_step(self, *, queued: bool) -> LocalStep:
        """Create the step and, unless each tick can run in the turn of its events, the worker."""
        host = self._host
        member = self.member
        kind = StreamStep if member.streams else LocalStep
        self.step = step = kind(host.graph, self.name, member.actor, member.ports, host.reports)
        if isinstance(step, StreamStep):
            step.streams = host.streams
        step.memory = self._began[0]
        step.problems = self._problems
        step.waits = member.run != "inline"
        step.has_thread = member.run in ("thread", "process")
        step.concurrent = member.concurrency > 1
        if host.changed is not None:
            step.stored = True
            step.changed = host.changed
        plain = member.policies == [Skip()] and not any(map(member.actor.defines, HOOKS[1:]))
        if step.waits or step.stored or not plain or queued:
            step.queued = True
            self.worker = _worker_class(member.run)(step, member)
        return step

    def _install_step(self, step: LocalStep) -> int:
        host = self._host
        member = self.member
        routes = self.wiring.routes
        if isinstance(step, StreamStep):
            opened = (own for own, port in member.inputs.items() if port.streams)
            routes = {**routes, **{own: host.streams.opened(f"{self.name}.{own}") for own in opened}}
        spec = describe_inbox(f"{host.network}/{self.name}", member, routes, step)
        function: Any = step
        hooks = (("failed", self._failed), ("state", Checkpointed(step)))
        wake = () if self.worker is None else (("wake", self.worker.wake),)
        functions = ((("tick", function),), hooks + wake)
        step.number = install(host.graph, Installed(spec, tuple(routes.values()), functions, None, self))
        return step.number

    def _install_stages(self, native: Native) -> int:
        plan = EngineSpec()
        routes = self.wiring.routes
        if native.source is not None:
            plan.inputs.append({"route": plan.place(routes[native.source])})
        for stage in native.stages:
            plan.add(stage)
        spec = plan.finish(
            f"{self._host.network}/{self.name}", "actor", routes[native.sink] if native.sink else None
        )
        hooks: list[tuple[str, Callable[..., Any]]] = [("failed", self._failed)]
        number = install(
            self._host.graph, Installed(spec, tuple(plan.routes), [*plan.functions, hooks], None, self)
        )
        if self._supervisor is not None:
            self._supervisor.number = number
        return number

    def _folds(self) -> Sequence[Fold]:
        """The stateful functions in its stages.

        The state of an actor with a step is its memory, which is handed over apart.
        """
        return folds_of(self._host.graph, self.number) if self.step is None else ()

    def _load(self, saved: Saved) -> None:
        why = "it is an actor of another kind"
        try:
            if saved.form == self._form:
                folds = self._folds()
                own = len(saved.stages) - len(folds)
                for fold, data in zip(folds, saved.stages[own:], strict=True):
                    fold.load(data)
                return load_operator(
                    self._host.graph, self.number, [[data] for data in saved.stages[:own]], {}
                )
            if not saved.waiting:
                return None
        except WiringError as error:
            why = error.what
        raise self._cannot_continue(why)

    def _cannot_continue(self, why: str) -> WiringError:
        return WiringError(
            f"{self.name} cannot continue with its queued events: {why}",
            fix="drain the network first, or remove the actor and add the new one",
            item=self.name,
        )

    def _failed(self, why: str, event: str | None) -> None:
        """Report a failure of a stage in the engine."""
        inputs = () if event is None else (event,)
        self._host.reports.add(
            NetworkEvent(
                kind="failed", actor=self.name, tick=event or "", attempt=1, error=why, inputs=inputs
            )
        )

    @property
    def memory(self) -> Memory:
        """The state that a successor continues with."""
        # An edit that is undone must not lose the fields that only the earlier state has.
        memory = self._began[0] if self.step is None else self.step.memory
        return self._began[1] if memory is self._began[0] else memory

    def save(self) -> Saved:
        """Return the state and the events that wait. Call it between two turns."""
        graph = self._host.graph
        stages = [*save_operator(graph, self.number), *(fold.save() for fold in self._folds())]
        return Saved(self._form, stages, self.memory, *self._waiting())

    def _waiting(self) -> tuple[int, bool]:
        """Return `waiting` and `queued` of `Saved`."""
        if self.step is None:
            return waiting_in(self._host.graph, self.number), False
        gauges = self.step.gauges()
        aside = gauges["unsent"] + gauges["dead"]
        return gauges["depth"] + aside, gauges["ticks"] + aside > 0

    def state_shape(self, *, is_final: bool) -> ActorShape:
        is_empty = is_final and not self.remembers and not any(self._waiting())
        return self._state_shape().describe(is_empty=is_empty)

    def check_state(self, name: str, saved: ActorShape) -> None:
        self._state_shape().check(name, saved)

    def _state_shape(self) -> StateShape:
        self._shape = self._shape or StateShape(self.member, self._form)
        return self._shape

    def stays(self, member: Member, wiring: Wiring) -> bool:
        """Return whether the actor can keep running unchanged after an edit."""
        halted = self.step is not None and self.step.stopping
        if member is not self.member or halted or wiring.routes != self.wiring.routes:
            return False
        if wiring.by_cause != self.wiring.by_cause:
            return False
        member.actor.wiring = wiring
        return wiring.connected == self.wiring.connected or not isinstance(member.actor, NativeActor)

    def hands_over_to(self, member: Member, wiring: Wiring) -> bool:
        """Return whether a replacement has a fallible start, and can buffer this actor's events meanwhile."""
        reads = all(
            own in member.inputs and wiring.routes[own] == self.wiring.routes[own]
            for own in self.member.inputs
        )
        return member.starts and reads and member.key is self.member.key

    def open(self) -> None:
        """Let the worker and the timers run."""
        if self.worker is not None:
            self.worker.open()
        elif isinstance(self.member.actor, NativeActor):
            run_timers(self._host.graph, self.number, True)
            self.resume()

    def resume(self) -> None:
        """Continue with the tick that has stopped the actor."""
        clear_stop(self._problems)
        if self.step is not None:
            self.step.control("resume")
        elif self._supervisor is not None:
            self._supervisor.resume()

    def rest(self) -> None:
        """Let the actor process its queued events, but stop it from emitting on its own."""
        if self.step is not None and self.worker is not None:
            self.step.control("drain")
        elif isinstance(self.member.actor, NativeActor):
            run_timers(self._host.graph, self.number, False)

    def redrive(self, *, discard: bool) -> int:
        """Retry or discard the dead letters, and return their number."""
        if self.step is None:
            return redrive_operator(self._host.graph, self.number, discard)
        return self.step.control("discard" if discard else "redrive")

    @property
    def stopped(self) -> bool:
        """Whether a failure has stopped the actor."""
        if self._supervisor is not None:
            return self._supervisor.stopped
        return self.step is not None and self.worker is not None and bool(self.step.gauges().get("stopped"))

    def remove(self) -> None:
        """Remove the operator, and clear the problems of the actor."""
        self._problems.close()
        detach(self._host.graph, self.number)

    def close(self) -> None:
        """Stop the worker now, and clear the problems of the actor."""
        self._problems.close()
        if self.worker is not None:
            self.worker.halt()
            self.worker.join(time.monotonic())

    @property
    def network(self) -> str:
        """The name of its network."""
        return self._host.network

    @property
    def is_template(self) -> bool:
        """Whether it is a native template that applies its policy by itself."""
        return self._supervisor is not None

    @property
    def input_routes(self) -> list[Route[Any]]:
        """See `Background.input_routes`."""
        return [self.wiring.routes[own] for own in self.member.inputs]

    @property
    def output_routes(self) -> list[Route[Any]]:
        """See `Background.output_routes`."""
        return [self.wiring.routes[own] for own in self.member.outputs]

    @property
    def port_routes(self) -> list[Route[Any]]:
        """See `Background.port_routes`."""
        return list(self.wiring.routes.values())

    @property
    def joins_inputs(self) -> bool:
        """See `Background.joins_inputs`."""
        return len(self.member.inputs) > 1 and self.member.actor.wait != "any"

    @property
    def on_failure(self) -> Policy | None:
        """See `Background.on_failure`."""
        return self.member.spec.on_failure

    @property
    def has_worker(self) -> bool:
        """See `Background.has_worker`."""
        return self.worker is not None

    @property
    def is_native(self) -> bool:
        """See `Background.is_native`."""
        return isinstance(self.member.actor, NativeActor)

    @property
    def remembers(self) -> bool:
        """See `Background.remembers`."""
        actor = self.member.actor
        if actor.wait == "latest":
            return True
        if isinstance(actor, NativeActor):
            return actor.remembers
        return self.memory.state is not None or bool(self.memory.pools)

    @property
    def definition(self) -> str:
        """See `Background.definition`."""
        return definition_of(self.member.spec.use, self.member.actor.config)

    @property
    def has_streams(self) -> bool:
        """See `Background.has_streams`."""
        return bool(self.member.streams)

    @property
    def is_in_tick(self) -> bool:
        """See `Background.is_in_tick`."""
        return self.step is not None and self.worker is not None and bool(self.step.gauges().get("running"))

    def halt_worker(self) -> None:
        """See `Background.halt_worker`."""
        if self.worker is not None:
            self.worker.halt()


def _worker_class(run: str) -> type[Worker]:
    # Import lazily, so that a network loads only the modules that it uses.
    if run == "thread":
        from meshfold_actors.runtime.threads import ThreadWorker

        return ThreadWorker
    if run == "loop":
        from meshfold_actors.runtime.loops import LoopWorker

        return LoopWorker
    if run == "process":
        from meshfold_actors.runtime.processes import ProcessWorker

        return ProcessWorker
    return Worker
