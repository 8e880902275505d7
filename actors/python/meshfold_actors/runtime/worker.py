"""The base worker, which leases an actor's ticks, runs them inline, and has them settled."""

import threading
from contextvars import copy_context
from typing import TYPE_CHECKING, Any

from meshfold_actors.report import NetworkEvent, reason_of
from meshfold_actors.runtime.supervisor import Supervisor
from meshfold_core.errors import WiringError
from meshfold_native import Leases, PayloadPending, between_turns, in_turn

if TYPE_CHECKING:
    from meshfold_actors.design.member import Member
    from meshfold_actors.runtime.step import LocalStep
    from meshfold_actors.tick import Tick, TickOutcome

__all__ = ("Worker", "WorkerThread")


class WorkerThread(threading.Thread):
    """A thread that runs an actor.

    It must not wait for the network of that actor, whose reports are `owner`.
    """

    owner: object = None


class Worker:
    """Runs ticks in the thread that runs the turn. Subclasses run them elsewhere.

    The calls come in this order: `start`, `open`, `wake` any number of times, `halt`, `join`. A
    **life** of the actor lasts from its method `start` to its method `stop`. After a restart, the next
    tick begins a new one.
    """

    def __init__(self, step: LocalStep, member: Member) -> None:
        self._step = step
        self._member = member
        self._supervisor = Supervisor(step, member)
        self._alive = False
        self._opened = False
        self._commits = not step.stored and not member.streams
        #: the ticks of `start`, which count only if the whole network starts
        self._first: list[tuple[Tick[Any], TickOutcome | None]] = []

    def start(self) -> None:
        """Begin the first life of the actor.

        :raises Exception: what its method `start` raised
        """
        self._start_actor()

    def start_used_state(self) -> bool:
        """Return whether `open` will commit a state that `start` has worked on."""
        return any(tick._memory is not None for tick, _ in self._first)  # pyright: ignore[reportPrivateUsage] # it runs the tick

    def open(self) -> None:
        """Commit what `start` did, and run ticks from now on."""
        while self._first:
            self._supervisor.settle(*self._first.pop(0))
        self._opened = True
        self._step.control("wake")

    def wake(self) -> None:
        """Called in a turn when there may be a tick."""
        self._step.changed()
        leases = self._leases()
        more = self._opened
        while more:
            error = self._run_ticks(leases)
            more = self._settle(leases, error)
            if error is not None and not isinstance(error, Exception | PayloadPending):
                self._step.control("wake")
                raise error

    def halt(self) -> None:
        """Begin no more ticks."""
        self._step.stopping = True
        self._step.control("stop")
        self._rouse()

    def join(self, end: float) -> None:
        """Wait for the ticks that run, and end the life of the actor.

        Ticks that are abandoned stay in its inbox.

        :param end: when to abandon them, by `time.monotonic`
        """
        if not in_turn(self._step.graph):
            between_turns(self._step.graph, lambda: None)
        self._stop_actor()

    def _rouse(self) -> None:
        """Wake the threads of the worker."""

    def _leases(self) -> Leases:
        return Leases(self._step, self._commits, self._member.spec.deadline is not None)

    def _run_ticks(self, leases: Leases) -> BaseException | None:
        """Run and commit ticks until none is left or one needs the supervisor.

        Return what the actor raised.
        """
        step = self._step
        run = step.actor.run if self._alive and not (step.reports.ticks or step.is_traced) else None
        try:
            for tick in leases:
                if run is None:
                    self._call(tick)
                else:
                    copy_context().run(run, tick)
                del tick  # so that the next tick can reuse the object
            if (other := leases.current) is not None and other.method != "run":
                self._call(other)
        except BaseException as error:  # noqa: BLE001 - the policy decides
            return error
        return None

    def _settle(self, leases: Leases, error: BaseException | None) -> bool:
        """Settle the tick that `_run_ticks` has stopped at. Return whether more ticks may wait."""
        tick = leases.take()
        if tick is not None and self._supervisor.settle(tick, tick.end(error), error):
            self._stop_actor()
        elif tick is None and error is not None and not leases.abandoned:
            # It comes from the turn that a commit has started.
            self._step.report_failure(None, reason_of(error))
        return tick is not None or error is not None or leases.abandoned

    def _call(self, tick: Tick[Any]) -> None:
        if not self._alive:
            self._start_actor()
        self._step.report_tick(tick)
        copy_context().run(self._step.run_in_span, getattr(self._step.actor, tick.method), tick)

    def _start_actor(self) -> None:
        tick = self._renew()
        try:
            self._step.actor.start(tick)
            self._began(tick, tick.end(None))
        except BaseException:
            self._stop_actor()
            raise

    def _renew(self) -> Tick[Any]:
        """Prepare a life, and return the tick for `start`."""
        if self._opened:
            self._step.actor = self._member.renewed()
        self._alive = True
        return self._step.first_tick()

    def _began(self, tick: Tick[Any], ending: TickOutcome | None) -> None:
        if ending is not None and ending.failure is not None:
            name = self._step.name
            raise WiringError(f"{name} cannot start: {ending.failure}", fix="remove the cause", item=name)
        if self._opened:
            self._supervisor.settle(tick, ending)
        else:
            self._first.append((tick, ending))

    def _stop_actor(self) -> None:
        alive = self._alive
        self._alive = False
        try:
            if alive:
                self._step.actor.stop()
        except Exception as error:  # noqa: BLE001 - the actor stops in any case
            self._step.report_failure(None, reason_of(error))

    def _thread(self, target: Any, *args: Any) -> WorkerThread:
        thread = WorkerThread(target=target, args=args, name=f"meshfold actor {self._step.name}", daemon=True)
        thread.owner = self._step.reports
        thread.start()
        return thread

    def _overdue(self) -> str:
        return f"TimeoutError: the tick exceeded its deadline of {self._member.spec.deadline} s"

    def _report_abandoned(self, tick: Tick[Any] | None) -> None:
        self._step.reports.add(
            NetworkEvent(kind="abandoned", actor=self._step.name, tick=tick.id if tick else "")
        )
