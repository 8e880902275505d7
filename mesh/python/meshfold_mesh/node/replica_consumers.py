"""Runs a member's handlers and publishing pipelines in only one of its replicas at a time.

The replica that acquires the lock also runs the member itself as a node, and runs the handlers on that node.
Offsets and dead letters therefore stay in the member's folder and under its name, regardless of which process
runs the handlers, and even if the member later runs without replicas.
"""

import asyncio
import contextlib
import dataclasses
import inspect
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Backoff
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.base.files import write_private
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.shutdown import Shutdown
from meshfold_mesh.base.supervised import State, Supervised
from meshfold_mesh.consumers.consumer import Consumer, TaskStatus, name_in_use
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.delivery.handler_spec import HandlerSpec
from meshfold_mesh.durable.lazy_log import LazyLog
from meshfold_mesh.durable.writing.attribution import HandlerOutputs
from meshfold_mesh.member.enrolment.replica_folder import replica_lock, try_lock
from meshfold_mesh.node.processing.handler import Handler
from meshfold_mesh.node.processing.pipeline_runner import PipelineRunner

if TYPE_CHECKING:
    from meshfold_mesh.node.session import Session

__all__ = ("CompanionNode", "ReplicaConsumers")

#: Seconds between two attempts to take the handlers over.
LOOK_S: Final = 0.5
#: Number of checks after which a handler that the active replica does not run is reported as a problem.
MISSED_MAX: Final = 20
BACKOFF: Final = Backoff(1.0, 10.0)


class CompanionNode(NamedTuple):
    """An additional node that a replica runs."""

    session: Session
    pipes: PipelineRunner


class _Finishing:
    """Calls a handler, and waits for its result and for its published events to be stored.

    The events must be on the replica's disk or, with failover, at the broker.
    """

    def __init__(
        self, function: Callable[[Any], object], store: LazyLog, argument: object, *, failover: bool
    ) -> None:
        self._store = store
        self._failover = failover
        self._outputs = HandlerOutputs(store.attributions)
        self._outputs.begin_call()
        self._result = function(argument)

    def __await__(self) -> Generator[Any]:
        # The function may have been called in a thread.
        self._outputs.begin_call()
        result = self._result
        while inspect.isawaitable(result):
            result = yield from result.__await__()
        addresses = self._outputs.take(is_calling=False)
        yield from self._store.wait_for_outputs(addresses, at_broker=self._failover).__await__()


class _SharedConsumer(Supervised, Consumer):
    """One replica's handle for a handler or pipeline.

    It is ready immediately while another replica runs the handlers.
    """

    def __init__(self, scope: Scope, what: str, start: Callable[[CompanionNode], Consumer]) -> None:
        super().__init__(scope, what)
        self.name = what.removeprefix("the consumer ")
        self._start = start
        #: The newest run, and the node that runs it.
        self._run: Consumer | None = None
        self._member: CompanionNode | None = None
        self._scope.defer(self._close_run)

    def run_on(self, member: CompanionNode) -> None:
        """Start running on the member's node, unless that is already the case."""
        if member is not self._member and not self._scope.closing:
            try:
                self._run = self._start(member)
            except MeshfoldError as error:
                self._fail(error)
                self._scope.report("starting", f"{self._what} does not run: {error}", is_rejection=True)
            else:
                self._member = member
                self._scope.clear("starting")
                self._recover()

    def stand_by(self) -> None:
        """Become a standby, because this replica does not run the handlers."""
        self._become_ready()

    @property
    def state(self) -> State:
        return self._state if self._run is None or self._state == "closed" else self._run.state

    @property
    def counters(self) -> dict[str, Any]:
        return Counter() if self._run is None else self._run.counters

    @property
    def running(self) -> tuple[str, ...]:
        return () if self._run is None else self._run.running

    def tasks(self) -> list[TaskStatus]:
        return [] if self._run is None else self._run.tasks()

    def ready(self, timeout: Duration = 15.0) -> Reply[Self]:  # pyright: ignore[reportIncompatibleMethodOverride]
        return Reply(self._wait_ready(to_seconds(timeout, "timeout")), self._loop)

    async def _wait_ready(self, timeout_s: float) -> Self:
        await super()._wait_ready(timeout_s)
        if self._run is not None:
            await self._run.ready(timeout_s)
        return self

    def close(self) -> Reply[None]:
        return Reply(self._scope.close(), self._loop)

    async def _close_run(self) -> None:
        if self._run is not None:
            await self._run.close()


class ReplicaConsumers:
    """The handlers and publishing pipelines that one replica has declared.

    :param replicas: the folder of the replicas
    :param run_member: runs the member as a node
    """

    def __init__(
        self, replicas: Path, run_member: Callable[[], AbstractAsyncContextManager[CompanionNode]]
    ) -> None:
        self._lock = replica_lock(replicas, "handling")
        self._list = replicas / "handlers"
        self._run_member = run_member
        self._consumers: list[_SharedConsumer] = []
        self._scope: Scope | None = None
        self._missed = 0

    @property
    def are_declared(self) -> bool:
        """Whether this replica has a handler or such a pipeline."""
        return bool(self._keys())

    def _keys(self) -> list[str]:
        return [consumer.name for consumer in self._consumers if consumer.state != "closed"]

    def add_pipeline(
        self, replica: Session, what: str, start: Callable[[PipelineRunner], Consumer]
    ) -> Consumer:
        """Declare a pipeline, which `start` runs on the node of the member."""
        return self._add(replica, what, lambda member: start(member.pipes))

    def _add(self, replica: Session, what: str, start: Callable[[CompanionNode], Consumer]) -> Consumer:
        self._consumers.append(consumer := _SharedConsumer(self._scope_in(replica), what, start))
        return consumer

    def _scope_in(self, replica: Session) -> Scope:
        is_first = self._scope is None
        scope = self._scope = self._scope or replica.handler_scope.child("shared handlers")
        if is_first:
            scope.defer(self._lock.release)
            scope.call_soon_threadsafe(lambda: self._begin(scope, replica.me.shutdown))
        return scope

    def add(
        self, replica: Session, route: Route[Any], spec: HandlerSpec, options: ConsumerOptions | None
    ) -> Consumer:
        """Declare a handler. The parameters and errors are those of `Session.run_handler`."""
        name = f"{spec.name} of {route.text}" if options is None else options.name
        if name in self._keys():
            raise name_in_use(name, "handler")
        replica.trust.require(Action.META_READ, route)
        failover = options is not None and options.failover
        finishing = dataclasses.replace(
            spec,
            function=partial(_Finishing, spec.function, replica.store, failover=failover),
        )
        return self._add(
            replica,
            f"the consumer {name}",
            lambda member: Handler(
                spec.function,
                name,
                member.session.run_handler(route, finishing, options),
                partial(Reply, loop=replica.scope.loop),
            ),
        )

    def _begin(self, scope: Scope, shutdown: Shutdown) -> None:
        scope.retrying(
            "handling",
            lambda: self._take_over(scope, shutdown),
            BACKOFF,
            problem="the handlers cannot start yet",
        )

    async def _take_over(self, scope: Scope, shutdown: Shutdown) -> None:
        """Wait for the lock, and run the handlers until cancelled."""
        while shutdown.has_begun or not try_lock(self._lock):
            self._stand_by()
            self._check_list(scope)
            await asyncio.sleep(LOOK_S)
        scope.clear("other handlers")
        listed = None
        async with self._run_member() as member, contextlib.AsyncExitStack() as stack:
            stack.enter_context(shutdown.including(member.session.me.shutdown))
            scope.clear("handling")
            while True:
                for consumer in list(self._consumers):
                    if consumer.state == "closed":
                        self._consumers.remove(consumer)
                    else:
                        consumer.run_on(member)
                if listed != self._keys():
                    listed = self._keys()
                    with contextlib.suppress(OSError):
                        await asyncio.to_thread(write_private, self._list, "\n".join(listed).encode())
                await asyncio.sleep(LOOK_S)

    def _stand_by(self) -> None:
        for consumer in list(self._consumers):
            consumer.stand_by()

    def _check_list(self, scope: Scope) -> None:
        """Report the handlers that this replica declares but the active replica does not."""
        listed: list[str] = []
        with contextlib.suppress(OSError):
            listed = self._list.read_text().split("\n")
        missing = [key for key in self._keys() if key not in listed]
        self._missed = self._missed + 1 if missing else 0
        if self._missed < MISSED_MAX:
            scope.clear("other handlers")
        else:
            what = (
                f"{missing[0]} does not run, because the replica that runs the handlers does not declare it"
            )
            scope.report("other handlers", f"{what}: run the same program in all replicas")
