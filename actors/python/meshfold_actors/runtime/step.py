"""Steps, which hold what all ticks of one installed actor share.

The native base class does the per-event work.
"""

import math
import time
from abc import ABC, abstractmethod
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Self, cast

from meshfold_actors.names import unknown
from meshfold_actors.ports import In, Out
from meshfold_actors.report import NetworkEvent
from meshfold_actors.tick import Failed, Tick
from meshfold_core.errors import QueueFull, WiringError, WouldBlock
from meshfold_core.kernel.kernel import hooks_of
from meshfold_core.operators.layers import Piece, Rewrite, as_layer, layers_in
from meshfold_core.operators.stage import Fold
from meshfold_core.payloads.background import BackgroundFetches
from meshfold_native import StepBase, fail_step, in_turn, wall_ns

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from meshfold_actors.actor import Actor
    from meshfold_actors.report import Reports
    from meshfold_actors.state import Memory
    from meshfold_actors.streams.writer import StreamWriter
    from meshfold_core.graph import Graph
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.kernel.tracing import FunctionSpan
    from meshfold_core.model.event import Event
    from meshfold_core.model.problems import Problems

__all__ = ("ActorStep", "Checkpointed", "LocalStep", "error_type_of")


class ActorStep(StepBase, ABC):
    """The ports and the committed state of an actor, here or in a worker process.

    :param ports: its ports by name, in the order of the operator
    """

    #: whether `send` may wait
    waits = True
    #: whether the state is saved as bytes, so that each tick must leave one that can be
    stored = False
    #: whether several ticks may run concurrently
    concurrent = False
    #: whether results can wait in the engine, so that a `Sender` is possible
    queued = False
    tick_class: ClassVar[type[Tick[Any]]] = Tick
    #: set by whoever makes the step
    problems: Problems

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        graph, _, actor, ports = args[:4]
        routes = actor.wiring.routes
        inputs = [(port, own, routes[own], False) for own, port in ports.items() if isinstance(port, In)]
        outputs = [
            (port, own, routes[own], port.collapse) for own, port in ports.items() if isinstance(port, Out)
        ]
        run = actor.run
        if graph is not None and actor.wiring.reports_ticks:
            run = partial(_run_reported, args[4], args[1], run)
        return super().__new__(cls, graph, cls.tick_class, run, inputs, outputs)

    def __init__(
        self, graph: Kernel | None, name: str, actor: Actor, ports: Mapping[str, In[Any] | Out[Any]]
    ) -> None:
        self.name = name
        self.actor = actor
        self._ports = ports
        self.__qualname__ = type(actor).__qualname__

    @abstractmethod
    def now(self) -> int:
        """Return the wall-clock time of the graph, in ns."""

    @abstractmethod
    def is_stopping(self) -> bool:
        """Return whether the actor was told to stop."""

    @abstractmethod
    def send(self, tick: Tick[Any], result: tuple[int, bytes, str | None], timeout: float | None) -> None:
        """Send (output, encoded value, key) now. Raises the same errors as `Tick.send`."""

    def open(
        self, tick: Tick[Any], port: Out[Any] | str, content_type: str | None, timeout: float
    ) -> StreamWriter:
        """Begin a byte stream. Raises the same errors as `Tick.open`."""
        name = f"{self.name}.{self._names(Out)[self.output(port)]}"
        raise WiringError(
            f"{name} cannot have a stream here",
            fix="declare it as Out(ByteStream), and open it after start",
            item=name,
        )

    def fetch(self, event: Event[Any]) -> Any:
        """Return the value of a lazy input. Called by the engine. Raises the same errors as `Tick.fetch`."""
        return event.route.decode_value(self.fetch_payload(event))

    @abstractmethod
    def fetch_payload(self, event: Event[Any]) -> bytes:
        """Return the payload of a lazy input."""

    def output(self, port: Out[Any] | str) -> int:
        """Return the number of an output.

        :raises WiringError: if the actor has no such output
        """
        for number, own in enumerate(self._names(Out)):
            if port in (own, self._ports[own]):
                return number
        raise self.no_output(port)

    def require_timer(self) -> None:
        """Raise `WiringError` if the actor has no method for its timer."""
        if not self.actor.defines("on_timer"):
            raise WiringError(f"{self.name} has no method on_timer", fix="define it", item=self.name)

    def require_queue(self) -> None:
        """Raise `WiringError` if the actor cannot send outside of ticks."""
        if not self.queued:
            raise WiringError(
                f"{self.name} cannot send outside of ticks",
                fix="call tick.sender in start, and do not run the actor in a process",
                item=self.name,
            )

    # The errors that ticks raise

    def ended(self, tick: Tick[Any]) -> WiringError:
        """Return the error for a tick that is used after its end."""
        return WiringError(
            f"this tick of {self.name} has already ended",
            fix="call done or fail once, after everything else",
            item=self.name,
        )

    def no_input(self, port: object) -> WiringError:
        """Return the error for an input that has no event in a tick."""
        for own in self._names(In):
            if port in (own, self._ports[own]):
                return WiringError(
                    f"{self.name}.{own} has no event in this tick",
                    fix="read the input that tick.port names, or wait for all inputs with wait = 'zip'",
                    item=f"{self.name}.{own}",
                )
        return self._undeclared(port, "input", self._names(In))

    def no_output(self, port: object) -> WiringError:
        """Return the error for an output that the actor does not have."""
        return self._undeclared(port, "output", self._names(Out))

    def no_credit(self, output: int) -> WouldBlock:
        """Return the error for an output whose readers are full."""
        own = self._names(Out)[output]
        return WouldBlock(
            f"{self.name}.{own} has no credit",
            fix="wait for it with send",
            route=self.actor.wiring.routes[own].text,
        )

    def too_many(self, count: int) -> QueueFull:
        """Return the error for a tick that emits without end."""
        return QueueFull(
            f"a tick of {self.name} has emitted {count} values",
            fix="use send in a thread",
            route=self.name,
            capacity=count,
        )

    def _undeclared(self, port: object, kind: str, known: list[str]) -> WiringError:
        name = str(getattr(port, "name", port))
        if name in known:
            return WiringError(
                f"this port {name!r} is not declared by {self.name}", fix=f"use self.{name}", item=name
            )
        return unknown(kind, f"{self.name}.{name}", [f"{self.name}.{own}" for own in known])

    def _names(self, kind: type) -> list[str]:
        return [own for own, port in self._ports.items() if isinstance(port, kind)]


class LocalStep(ActorStep):
    """A step in the process of its graph."""

    stopping = False
    #: whether its ticks may block, because each has a thread to itself
    has_thread = False
    #: those of an actor with a queue whose ticks must not block its consumer
    fetches: BackgroundFetches | None = None

    def __init__(
        self,
        graph: Kernel,
        name: str,
        actor: Actor,
        ports: Mapping[str, In[Any] | Out[Any]],
        reports: Reports,
    ) -> None:
        super().__init__(graph, name, actor, ports)
        self.graph = graph
        self.reports = reports
        #: called when there is something new to store
        self.changed: Callable[[], object] = _nothing

    def now(self) -> int:
        return wall_ns(self.graph)

    def is_stopping(self) -> bool:
        return self.stopping

    def fetch_payload(self, event: Event[Any]) -> bytes:
        from meshfold_core.payloads.payloads import fetch_input, fetch_valid

        payloads = cast("Graph", self.graph).payloads
        if self.has_thread or not self.queued or hooks_of(self.graph) is None:
            return fetch_input(payloads, event)
        if self.fetches is None:
            self.fetches = BackgroundFetches(lambda lazy: fetch_valid(payloads, lazy), len(self._names(In)))
        return self.fetches.get(event)

    def send(self, tick: Tick[Any], result: tuple[int, bytes, str | None], timeout: float | None) -> None:
        end = math.inf if timeout is None else time.monotonic() + timeout
        while not (sent := self.offer(tick, result)):
            if sent is None:
                raise WiringError(
                    f"{self.name} has stopped, or its tick was abandoned", fix="stop sending", item=self.name
                )
            self.reports.full(self.name, self._names(Out)[result[0]])
            left = end - time.monotonic()
            if left <= 0 or in_turn(self.graph):
                raise self.no_credit(result[0])
            self.credit(tick, result[0], min(left, 1.0))
        self.changed()

    def run_in_span(self, method: Callable[[Tick[Any]], object], tick: Tick[Any]) -> None:
        """Call a method of the actor, in a span if the tick is sampled. The engine calls this, too."""
        span: FunctionSpan | None = self.span(tick)
        if span is None:
            method(tick)
            return
        with span:
            method(tick)
            span.error = error_type_of(tick)

    def conclude(self, tick: Tick[Any], error: Exception | None) -> bool:
        """End a tick that ran in the turn of its events, and return whether its results count.

        Called by the engine.
        """
        ending = tick.end(error)
        if ending is not None and (reason := ending.failure or ending.late):
            self.report_failure(tick, reason)
            if ending.failure is not None and (hooks := hooks_of(self.graph)) is not None:
                hooks.raised.setdefault(reason, error or Failed(reason))
                event = tick.event(tick.ports[-1])
                fail_step(self.graph, self.number, reason, event)
        return ending is None or ending.failure is None

    def report_tick(self, tick: Tick[Any]) -> None:
        """Report that a worker begins a tick, if the network reports ticks."""
        if self.reports.ticks:
            self.reports.add(_tick_report(self.name, tick))

    def report_failure(self, tick: Tick[Any] | None, reason: str) -> NetworkEvent:
        """Count and report a failure, and return the report."""
        event = NetworkEvent(
            kind="failed",
            actor=self.name,
            tick="" if tick is None else tick.id,
            attempt=0 if tick is None else tick.attempt,
            error=reason,
            inputs=() if tick is None else tuple(tick.event(port).id for port in tick.ports),
        )
        self.count_failure(reason)
        self.reports.add(event)
        return event


def error_type_of(tick: Tick[Any]) -> str | None:
    """Return the type of the error of a tick whose method has returned, if it has failed."""
    ending = tick._extras  # pyright: ignore[reportPrivateUsage] # the step runs the tick
    is_unresolved = tick.method == "run" and not tick._over  # pyright: ignore[reportPrivateUsage] # the same
    return Failed.__name__ if is_unresolved or (ending is not None and ending.failure) else None


def _tick_report(actor: str, tick: Tick[Any]) -> NetworkEvent:
    inputs = tuple(tick.event(port).id for port in tick.ports)
    return NetworkEvent(kind="tick", actor=actor, tick=tick.id, attempt=tick.attempt, inputs=inputs)


def _run_reported(
    reports: Reports, actor: str, run: Callable[[Tick[Any]], object], tick: Tick[Any]
) -> object:
    reports.add(_tick_report(actor, tick))
    return run(tick)


def _nothing() -> None:
    pass


class Checkpointed(Fold):
    """Makes the state of an actor part of the checkpoints of its graph."""

    def __init__(self, step: ActorStep) -> None:
        self._of = step
        self._at_savepoint: Memory | None = None
        self._size_bytes = 0

    def __call__(self) -> None:
        """It is in no stage, so the engine never calls it."""

    def savepoint(self, raised: dict[str, BaseException | None]) -> None:
        """An actor with a queue runs no tick of a step before that has ended."""
        self._at_savepoint = None if self._of.queued else self._of.memory

    def release(self) -> None:
        self._at_savepoint = None

    def roll_back(self) -> None:
        if self._at_savepoint is not None:
            self._of.memory = self._at_savepoint
        self._at_savepoint = None

    def rewrite(self, rewrite: Rewrite) -> None:
        """Each layer has the whole state."""

    def settle(self) -> int:
        return self._size_bytes

    def save(self, *, whole: bool = True) -> bytes:
        layer = as_layer(self._of.memory.save(self._of.name))
        self._size_bytes = len(layer)
        return layer

    def load(self, *pieces: Piece) -> None:
        name = self._of.name
        try:
            last = layers_in(*pieces)[-1]
        except ValueError as error:
            raise WiringError(f"not a saved state of {name}: {error}", item="state") from None
        self._of.memory = self._of.memory.loaded(bytes(last), name)
