"""The `graph.writes` API: write bindings of devices, guarded writes and control loops."""

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, get_args

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.durations import Duration, Instant, instant_ns, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import check_choice
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry, plain_retry
from meshfold_core.model.route import Route
from meshfold_core.operators.operator import Operator
from meshfold_core.operators.pipeline import Pipeline
from meshfold_core.operators.stage import Port, Stage
from meshfold_core.writes.binding import Shadow, ShadowState, WriteBinding, install
from meshfold_core.writes.guarded import Scheduler, SchedulerRun, SchedulerSnapshot
from meshfold_core.writes.guarded_write import GuardedWrite
from meshfold_core.writes.loop import ControlLoop, Frame, Missing
from meshfold_native import declare, inherited_from

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.stores.keyspace import Keyspace

__all__ = ("WriteState", "Writes")


class WriteState:
    """The write bindings, guarded writes and control loops of one graph."""

    def __init__(self) -> None:
        self.scheduler: Scheduler | None = None
        self.shadows: dict[Route[Any], Shadow[Any, Any]] = {}
        self.loops: dict[str, ControlLoop] = {}


class Writes:
    """Write bindings of devices, guarded writes and control loops. Available as `graph.writes`."""

    def __init__(self, graph: Kernel, state: WriteState) -> None:
        self._graph = graph
        self._state = state

    def bind[I, O](self, binding: WriteBinding[I, O]) -> Shadow[I, O]:
        """Install a write binding. A retained request that was not processed yet is processed now.

        :raises WiringError: if the request route is already bound, or it would create a cycle without a
            mailbox or epoch step
        :raises MeshfoldError: the errors of `node.bridge.share` for the route `state`, if this is the graph
            of a node that already shares the request route
        """
        shadow = install(self._graph, binding)
        self._state.shadows[binding.request] = shadow
        return shadow

    def state[I, O](self, binding: WriteBinding[I, O]) -> ShadowState[I, O]:
        """Return the requested, reported and effective value of a binding, and whether they agree.

        :raises WiringError: if the binding is not installed
        """
        return self._shadow(binding.request).state()

    def reconcile[I, O](
        self,
        binding: WriteBinding[I, O],
        *,
        reported: O | None = None,
        effective: I | None = None,
        ack: bool | None = None,
        cause: Event[I] | str | None = None,
    ) -> ShadowState[I, O]:
        """Publish the response of a device: its report, the effective value and the acknowledgement.

        Either all of them are published or none is.

        :param reported: the value that the device reports
        :param effective: the value that is in effect
        :param ack: whether the device accepted the request
        :param cause: the request that the device responds to. The default is the newest request
        :raises WiringError: if the binding is not installed;
            with `ack`, if it has no acknowledgement route or there is no request
        :raises EncodeError: if a value does not fit its schema
        """
        shadow = self._shadow(binding.request)
        request = cause if cause is not None else self._graph.latest(binding.request)
        if ack is not None and (binding.ack is None or request is None):
            raise WiringError(
                f"{binding.request.text} has no"
                f" {'acknowledgement route' if binding.ack is None else 'request'}",
                fix="omit ack",
                item="ack",
            )
        if reported is not None:
            binding.reported.encode_value(reported)
        if effective is not None:
            binding.effective.encode_value(effective)
        if ack is not None and request is not None:
            shadow.acknowledge(request, accepted=ack)
        if reported is not None:
            shadow.report(reported, cause=request)
        if effective is not None:
            shadow.set_effective(effective, parents=[] if request is None else [request])
        return shadow.state()

    def shadows(self) -> list[Shadow[Any, Any]]:
        """Return the installed write bindings in the order they were installed."""
        return [shadow for shadow in self._state.shadows.values() if shadow.open]

    def _shadow[I](self, request: Route[I]) -> Shadow[I, Any]:
        shadow = self._state.shadows.get(request)
        if shadow is None or not shadow.open:
            raise WiringError(
                f"{request.text} is not bound in this graph",
                fix="bind it with graph.writes.bind",
                item=request.text,
            )
        return shadow

    def request[I](
        self, target: WriteBinding[I, Any] | Shadow[I, Any] | Route[I], value: I, **guards: Any
    ) -> Event[I] | GuardedWrite[I]:
        """Request a value from a device.

        Without guards, the route `desired` has the value when this returns. With guards, the request waits
        for them like `publish`, and uses the acknowledgement route of the binding if it has one.

        :param target: a binding, its shadow or its request route
        :param guards: keyword arguments of `Writes.publish`, or of `Graph.publish`
        :raises WiringError: if the route is not bound, because the request would not reach a device
        :raises EncodeError: if the value does not match the schema; nothing was requested
        :raises QueueFull: if 2048 guarded writes are waiting
        """
        if isinstance(target, Shadow):
            target = target.binding
        request: Route[I] = target if isinstance(target, Route) else target.request
        shadow = self._shadow(request)
        if guards.keys() - Envelope.__optional_keys__:
            if guards.get("retry") is not None:
                guards.setdefault("ack_route", shadow.binding.ack)
            return self.publish(request, value, **guards)
        made: Event[I] = shadow.request(value, **guards)
        return made

    def publish[T](
        self,
        target: Route[T],
        value: T,
        *,
        not_before_epoch: int | None = None,
        not_before: Instant | None = None,
        watermark: tuple[Route[int], int] | None = None,
        after_ack: Route[Any] | None = None,
        needs_credit: bool = False,
        expires_at_epoch: int | None = None,
        ack_route: Route[Any] | None = None,
        retry: Retry | None = None,
        dead_letter: Route[T] | None = None,
        parents: Iterable[Event[Any] | str] = (),
    ) -> GuardedWrite[T]:
        """Publish a value when all guards hold. The scheduler checks them in each epoch.

        :param not_before_epoch: the first epoch in which the value may be published
        :param not_before: the earliest time, by the graph's clock
        :param watermark: wait until the int on this route has reached this number
        :param after_ack: wait for a new event on this route
        :param needs_credit: wait until the route has room
        :param expires_at_epoch: the last epoch in which the value may be published
        :param ack_route: the route of acknowledgements. Only events that arrive after this call count, and
            the value False does not
        :param retry: the policy for republishing the value until it is acknowledged. Each retry happens in
            the first epoch after its backoff. The last attempt is also followed by a backoff before the write
            fails
        :param dead_letter: receives the value if it expires or is never acknowledged
        :param parents: the events that caused the write. It inherits their taints, labels and correlation id
        :raises EncodeError: if the value does not match the schema
        :raises QueueFull: if 2048 writes are waiting
        :raises WiringError: if `retry` allows several attempts and there is no `ack_route`,
            or if it has a `then`
        """
        parents = list(parents or ())
        taints, labels, correlation = inherited_from(parents)
        return self.scheduler().put(
            target,
            value,
            not_before_epoch=not_before_epoch or 0,
            not_before=None if not_before is None else instant_ns(not_before, "not_before"),
            watermark=watermark,
            after_ack=after_ack,
            needs_credit=bool(needs_credit),
            expires_at_epoch=expires_at_epoch,
            ack_route=ack_route,
            retry=Retry(0, backoff=0) if retry is None else plain_retry(retry),
            dead_letter=dead_letter,
            parents=[parent if isinstance(parent, str) else parent.id for parent in parents],
            taints=taints,
            labels=labels,
            correlation=correlation,
        )

    def persist(self, store: Keyspace, *routes: Route[Any]) -> int:
        """Persist guarded writes from now on, resume the stored ones, and return their count.

        After this call, a write is on disk when `publish` returns, and a graph with the same name resumes it
        after a restart. A write that may have been sent before a crash is sent again, tainted
        DELIVERY_DUPLICATED. The epoch is stored too.

        :param routes: the routes of stored writes that the graph does not know yet
        :raises WiringError: if writes are waiting already, or a stored write uses an unknown route
        :raises SchemaMismatch: if such a route has another schema now
        :raises StoreDamaged: if the stored data is not a guarded write
        """
        return self.scheduler().persist(store, routes)

    def scheduler(self) -> Scheduler:
        """Return the scheduler of this graph's guarded writes."""
        if self._state.scheduler is None:
            self._state.scheduler = Scheduler(self._graph)
        return self._state.scheduler

    def run(self, epoch: int | None = None) -> SchedulerRun:
        """Run one epoch of guarded writes. Raises the same errors as `Scheduler.run`."""
        return self.scheduler().run(epoch)

    def snapshot(self) -> SchedulerSnapshot:
        """Return the waiting writes, each with the guards that do not hold yet."""
        return self.scheduler().snapshot()

    def control_loop(
        self,
        name: str,
        *,
        reads: Iterable[Route[Any]],
        writes: Iterable[Route[Any]],
        step: Callable[[Frame], Mapping[Route[Any], Any]],
        missing: Missing = "skip",
        max_age: Duration | None = None,
    ) -> ControlLoop:
        """Create a control loop. Run it with its method `run`, or let it `follow` an epoch route.

        :param reads: the routes whose values `step` receives
        :param writes: the routes that `step` may write
        :param step: a function of a `Frame` that returns the values to write, by route
        :param missing: what happens if an input has no value; see `ControlLoop`
        :param max_age: seconds after which an input is too old, for `missing="expire"`
        :raises WiringError: if a loop with this name exists, or `missing` is unknown
        """
        max_age = None if max_age is None else to_seconds(max_age, "max_age")
        require_plain("a control loop", step)
        check_choice("policy", missing, get_args(Missing))
        if name in self._state.loops:
            raise WiringError(f"a loop named {name} already exists", fix="use another name", item=name)
        loop = ControlLoop(
            self._graph, name, tuple(reads), tuple(writes), step, missing, max_age, self._state.loops
        )
        for r in (*loop.reads, *loop.writes):
            declare(self._graph, r)
        self._state.loops[name] = loop
        return loop

    def loops(self) -> list[ControlLoop]:
        """Return all control loops, sorted by name."""
        return [self._state.loops[name] for name in sorted(self._state.loops)]

    def await_ack[T](
        self,
        source: Route[T],
        binding: WriteBinding[T, Any],
        *,
        waiting_max: int = 1,
        name: str | None = None,
    ) -> Operator:
        """Request the values of `source` one at a time.

        The next request waits for the acknowledgement of the previous one.

        :param waiting_max: the number of values that may wait.
            A further value replaces the newest one, counted as `coalesced`
        :raises WiringError: if the binding has no acknowledgement route
        """
        if binding.ack is None:
            raise WiringError(
                f"{binding.request.text} has no acknowledgement route",
                fix="create the binding with acknowledged=True",
                item="ack",
            )
        stage = Stage(
            "await_ack", {"waiting_max": waiting_max}, (Port(1, binding.ack), Port(2, binding.request))
        )
        pipe: Pipeline[T, Operator] = Pipeline(self._graph, source, (stage,), label="ack boundary")
        return pipe.into(binding.request, name=name)
