"""`Node`, the public API of a process in a mesh.

This file is the complete surface of the class, in the order in which a program needs it: opening and running,
publishing, consuming, calls, connectors, stored events, coordination, and operations. The methods validate
their arguments and delegate to three parts:

- `NodeLifecycle` connects and closes the node, and defers declarations until it is connected.
- `NodeRoutes` shares, reads, publishes and streams routes.
- `NodeConsumers` starts handlers, pipelines, queues and connectors.

Many imports are inside of methods, so that a process loads only the features that it uses.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Mapping
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, Unpack, cast, overload

from meshfold_consensus import LEASE_S, Token
from meshfold_core.concurrency.blocking import reject_in_loop
from meshfold_core.durations import (
    Duration,
    EventDuration,
    Instant,
    TimeBound,
    instant_ns,
    positive_ns,
    to_seconds,
)
from meshfold_core.errors import WiringError
from meshfold_core.guesses import explain_guesses, explain_keywords, explain_missing
from meshfold_core.kernel.stream import EventStream
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.keys import FullKey
from meshfold_core.model.position import Position, parse_position
from meshfold_core.model.route import Route, check_route
from meshfold_core.model.versions import WITHDRAWN
from meshfold_core.operators.ends import ConsumerArguments
from meshfold_core.operators.pipeline import Pipeline
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.delivery.current_inputs import inherited
from meshfold_mesh.live.base import Bridge, Level
from meshfold_mesh.member.config.find_mesh import find_mesh
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold_mesh.node.history import (
    Exported,
    export_history,
    read_history,
    read_latest,
    route_of,
    selection_of,
)
from meshfold_mesh.node.lifecycle import NodeLifecycle
from meshfold_mesh.node.node_bridge import NodeBridge
from meshfold_mesh.node.node_consumers import NodeConsumers
from meshfold_mesh.node.node_routes import NodeRoutes
from meshfold_mesh.node.processing.handler import (
    Handler,
    OnDecorator,
    OnOptions,
    ServeDecorator,
    handler_name,
)
from meshfold_mesh.node.run_node import run_node
from meshfold_mesh.protocol.invocations import TIMEOUT_S_MAX
from meshfold_mesh.rpc.call_route import CallRoute
from meshfold_mesh.rpc.call_values import time_left_s, typed_value
from meshfold_mesh.rpc.election import Election
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_mesh.telemetry.app_spans import active_traceparent
from meshfold_security.join import of_fleet

if TYPE_CHECKING:
    from uuid import UUID

    from meshfold_core.flow.mailbox import DeliveryMode, OrderingPolicy
    from meshfold_core.history.history import History
    from meshfold_core.ports.connectors import Sink, Source
    from meshfold_core.shapes.join_plan import JoinInput
    from meshfold_core.writes.binding import WriteBinding
    from meshfold_mesh.base.partition_key import Key
    from meshfold_mesh.base.shutdown import Shutdown
    from meshfold_mesh.consumers.partitions.keys import PartitionBy
    from meshfold_mesh.consumers.pipelines.join import MeshJoinPlan
    from meshfold_mesh.consumers.pipelines.operators_task import Build
    from meshfold_mesh.consumers.queues.work_queue import WorkQueue
    from meshfold_mesh.durable.subscriptions.follower import StreamBatch
    from meshfold_mesh.node.admin import NodeAdmin
    from meshfold_mesh.node.diagnostics import NodeDiagnostics
    from meshfold_mesh.node.node_tokens import NodeTokens
    from meshfold_mesh.node.replica_consumers import CompanionNode
    from meshfold_mesh.node.session import Session
    from meshfold_mesh.rpc.control_log import NodeLog
    from meshfold_mesh.rpc.write_client import WriteResponse

__all__ = ("Node",)


@explain_guesses(
    {
        **dict.fromkeys(("send", "produce", "write", "emit", "apublish"), "use `publish`"),
        **dict.fromkeys(("publish_batch", "send_batch", "feed"), "use `publish_many`"),
        **dict.fromkeys(("subscribe", "subscriber", "consume", "poll", "observe"), "use `on` or `stream`"),
        **dict.fromkeys(("dataframe", "from_source"), "use `pipe` for a pipeline, or `history` for a table"),
        **dict.fromkeys(("topic", "route"), "declare a route with `meshfold.route`"),
        **dict.fromkeys(("connect", "start", "close", "stop"), "use `async with node:`, or `node.run()`"),
        "flush": 'pass until="broker" to `publish` or `publish_many`',
    }
)
class Node:
    """A process's membership in a mesh.

    Create a node with `Node.open`, and connect it by entering it. With `async with`, the node runs in the
    current event loop. With a plain `with`, it runs its own event loop in a background thread, and you wait
    for results with `.result()`. `run` and `lifespan` also enter the node. A node can be entered only once.

    A node writes with `publish` and `publish_many`, and reads with `on`, `stream`, `latest` and `history`.
    `replace` and `withdraw` correct stored readings.
    `pipe` derives events from events, and `serve` and `call` make remote calls. Lineage and health are
    available through `diagnostics`, administrative requests through `admin`, and the local graph through
    `bridge`.

    You can declare handlers, pipelines and other consumers before the node is entered, for example
    with decorators at module level. Entering the node starts them in order, and raises their errors.

    A node that has joined the mesh before and is not a voter can start offline. Entering it waits up to four
    seconds for the broker and the voters. After that, it records its durable routes on disk and keeps
    connecting in the background.

    If an essential component fails, the `with` block is interrupted and raises the error, so that a process
    supervisor can restart the program. For example, a voter raises `StoreUnavailable` if its disk fails
    permanently.

    If an exception propagates out of the block, `meshfold status` reports the node as failed until it runs
    again. Ctrl-C, `sys.exit(0)` and task cancellation count as clean shutdowns. So does every exit of the
    node `operator`, and of a node that was created with `stays=False`.

    A node stops in two phases. First it takes no new work, and its running handlers, calls, jobs and
    pipelines finish while the node still works. What exceeds the setting `shutdown_timeout` (30 seconds) is
    logged and cut off. Then the node commits its offsets, sends its queued events and leaves the mesh. If it
    is connected, it waits for the rest of that time until the broker has all its outboxes, also those of
    earlier runs. It logs what remains for its next run.

    Pressing Ctrl-C while a plain `with` block is shutting down waits neither for that code nor for the
    broker. The node still releases the lock on its state directory.
    """

    @explain_missing("context", 2, 'use `Node.open("name")`')
    def __init__(
        self,
        name: str,
        context: Context,
        *,
        telemetry: TelemetrySettings | None = None,
        quiet: bool = False,
        stays: bool = True,
        needs_keys: bool = True,
        wait_s: float | None = None,
        health_listen: str | None = None,
        replicas: bool = False,
    ) -> None:
        self._lifecycle = NodeLifecycle(
            name,
            context,
            telemetry=telemetry,
            quiet=quiet,
            stays=stays,
            needs_keys=needs_keys,
            wait_s=wait_s,
            health_listen=health_listen,
            run_companion=Node._run_companion if replicas else None,
        )
        self._routes = NodeRoutes(self._lifecycle)
        self._consumers = NodeConsumers(self._lifecycle, self._routes)
        self._bridge = NodeBridge(self._lifecycle, self._routes)

    # Opening and running

    @classmethod
    def open(
        cls,
        name: str | None = None,
        *,
        replicas: bool = False,
        context: str | Path | None = None,
        config: str | Path | None = None,
        nats: str | None = None,
        creds: str | Path | None = None,
        state_dir: str | Path | None = None,
        otlp: str | None = None,
        wait: Duration | None = None,
    ) -> Node:
        """Locate the mesh and return a node for it. The node connects when you enter it.

        Options that you omit are taken from the `MESHFOLD_*` and `NATS_*` environment variables, and then
        from the `config` file. If those settings include `health_listen`, the health endpoints and metrics of
        all nodes in this process are served at that address.

        A node does not survive a fork. In the child process, any use of the node or of its graph raises
        `WiringError`.

        :param name: the name of the node. Defaults to the name under which this machine joined the mesh, or
            to `operator`. On a node that has joined with a token for several nodes, such as `shop-3fa81c07`,
            the token's name `shop` also selects that node
        :param replicas: allow several processes to run under this name from one state directory, as the
            workers of a web server do. Each replica has its own keys and outbox, and the permissions of the
            member. Only one replica at a time runs the handlers. The voters must be reachable when a replica
            starts for the first time
        :param context: a context file, or the name of a mesh. Defaults to `state_dir`, then to
            `MESHFOLD_CONTEXT`, and then to the only mesh that is running on this machine
        :param config: the path of a `meshfold.toml`. Defaults to `MESHFOLD_CONFIG`. A file in the working
            directory is read only if you name it
        :param nats: a server URL, or several separated by commas, to use instead of the URL in the context
        :param creds: a NATS credentials file, for servers that do not accept the JWTs of this mesh
        :param state_dir: the state directory of a node that has joined, or of a mesh that `meshfold init`
            created
        :param otlp: the URL of an OTLP/HTTP receiver for traces, such as http://127.0.0.1:4318. Defaults to
            the `OTEL_*` environment variables
        :param wait: how long a voter, the operator, or a node that is new to the mesh waits for an
            unreachable server. By default a voter waits indefinitely, and the others raise `TransportClosed`
            immediately
        :raises ConfigError: if no mesh is found, or if a file, environment variable or option is invalid
        """
        wait = None if wait is None else to_seconds(wait, "wait")
        telemetry = (
            None if otlp is None else TelemetrySettings.from_environ(os.environ).with_endpoint(otlp, "otlp")
        )
        options = {"name": name, "nats": nats, "creds": _path_text(creds), "state_dir": _path_text(state_dir)}
        mesh_context, chosen = find_mesh(context, None if config is None else Path(config), options)
        name = chosen.name
        if name and mesh_context.authority_dir is None and of_fleet(name, mesh_context.member):
            name = mesh_context.member
        return cls(
            name or mesh_context.member or OPERATOR,
            mesh_context,
            telemetry=telemetry,
            wait_s=wait,
            health_listen=chosen.health_listen,
            replicas=replicas,
        )

    async def __aenter__(self) -> Self:
        await self._lifecycle.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._lifecycle.stop(kind, error)

    def __enter__(self) -> Self:
        self._lifecycle.start_in_thread()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._lifecycle.stop_in_thread(kind, error)

    def run(self, app: Callable[[Self, asyncio.Event], Awaitable[None]] | None = None) -> None:
        """Connect the node and run it until the process receives SIGTERM, SIGHUP or Ctrl-C.

        Call this method from the main thread, outside of an event loop. On shutdown, the node flushes its
        queued events and notifies the mesh that it is leaving.

        :param app: an `async def app(node, stop)`, as for `meshfold node run --app`. It is called once the
            node is connected. A signal sets the event `stop`, and the node takes no new work. The app is
            cancelled unless it returns within the setting `shutdown_timeout`
        :raises MeshfoldError: the same errors as entering the node. An exception from the app is re-raised
            after the node has stopped, and the mesh then reports the node as failed
        :raises WiringError: in an event loop, such as that of a notebook, or outside the main thread
        """
        reject_in_loop(
            "node.run()",
            "write `async with node:`; in a notebook, `await stack.enter_async_context(node)` with an"
            " AsyncExitStack keeps the node running between cells",
        )
        asyncio.run(run_node(self, app))

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncGenerator[None]:
        """Run the node for the lifetime of a web application: `FastAPI(lifespan=node.lifespan)`.

        If the node fails after startup, the process receives SIGTERM, so that the web server does not keep
        serving requests without its node.

        :param app: the application, which the web framework passes. It is not used
        :raises MeshfoldError: the same errors as entering the node
        """
        try:
            async with self:
                yield
        finally:
            if self._lifecycle.has_failed and callable(signal.getsignal(signal.SIGTERM)):
                signal.raise_signal(signal.SIGTERM)

    @property
    def name(self) -> str:
        """The name of the node.

        All replicas of a member have the member's name. Commands distinguish them by a suffix, as in
        `shop~1a2b3c4d`.
        """
        return self._lifecycle.member_name

    @property
    def id(self) -> str:
        """The 8-byte identifier of the node, in hexadecimal. It is stable across restarts."""
        return self._lifecycle.graph.producer.hex()

    @property
    def incarnation(self) -> str:
        """The identifier of this run of the node, in hexadecimal. It changes with every start."""
        return self._lifecycle.graph.incarnation.hex()

    # Publishing

    @overload
    def publish[T](
        self,
        r: Route[T],
        value: T,
        *,
        id: None = None,
        until: Level | None = None,
        timeout: Duration = "30s",
        **envelope: Unpack[Envelope],
    ) -> Reply[Event[T]]: ...

    @overload
    def publish[T](
        self,
        r: Route[T],
        value: T,
        *,
        id: str | int,
        until: Level | None = None,
        timeout: Duration = "30s",
        **envelope: Unpack[Envelope],
    ) -> Reply[Event[T] | None]: ...

    def publish[T](
        self,
        r: Route[T],
        value: T,
        *,
        id: str | int | None = None,
        until: Level | None = None,
        timeout: Duration = "30s",
        **envelope: Unpack[Envelope],
    ) -> Reply[Event[T]] | Reply[Event[T] | None]:
        """Publish a value to the mesh and return its event:
        `await node.publish(orders, order, key=order.id)`.

        The first call for a route shares that route. When the call completes depends on the route:

        - On a durable route, it completes when the event is on this node's disk. The node sends the event
          from there as soon as it can, if necessary after a restart. If the node's state directory is
          temporary, the call waits for the broker instead.
        - On a live route, and on a route with `linger`, it completes when the event is queued in memory.

        Without `until`, a reply that is not awaited forces no disk write, so on a busy route its event can
        stay in memory for 80 ms. The node then reports errors as problems.

        Events are published in call order, unless a call has to wait because of backpressure. Concurrent
        calls share one disk write. An event without `parents` continues the active OpenTelemetry span. If a
        handler of a durable route publishes it, its parents are the events of that call. In any handler, and
        in the `with` block of a job, it inherits the taints, the labels and the correlation id of the input.

        :param id: identifies the reading, together with its device, key and time, on a route with
            `retention`. Another value replaces the reading. A repeat of any earlier value is dropped, and the
            call returns None. Without `time`, another value is a new reading. The call always waits for the
            disk, and calls without an `id` can overtake it
        :param until: the acknowledgement level to wait for on a durable route: `local`, `broker`, `processed`
            or `replicated`. See `Publisher.reached`.
            Passing it flushes the route without waiting for `linger`
        :param timeout: how long to wait for the acknowledgement. A timeout does not withdraw the event, nor
            does a full disk. Publish again only after an error that is `retryable`
        :param envelope: `key`, `time` and the other options of `Graph.publish`
        :raises EncodeError: if the value does not match the schema. Nothing is published
        :raises WiringError: if the node is not connected, if the key or the time is invalid, or if `until` is
            passed for a live route; with `id`, also in the cases of `replace`. Nothing is published
        :raises GrantRevoked: if the node was retired. Nothing is published
        :raises MeshfoldError: the same errors as `NodeBridge.share` and `Publisher.reached`
        """
        if id is not None:
            return self._routes.publish_reading(r, id, value, until, timeout, envelope)
        return self._routes.publish(r, value, until, timeout, envelope)

    @explain_keywords(
        {
            "key": "use `keys`, with one for each value",
            **dict.fromkeys(("time", "timestamp", "timestamps"), "use `times`, with one for each value"),
        }
    )
    def publish_many[T](
        self,
        r: Route[T],
        values: Iterable[T] | Any,
        *,
        times: Iterable[Instant] | Any | None = None,
        keys: Iterable[str | UUID | None] | Any | None = None,
        until: Level | None = None,
        timeout: Duration = "30s",
    ) -> Reply[int]:
        """Publish any number of values in order, and return their count:
        `await node.publish_many(fares, table["fare"], times=table["time"])`.

        For records, make a value of each row: `[Order(**row) for row in table.to_dict("records")]`.

        The events are stored, and inherit from the input of a handler, as those of `publish` do. The call is
        much faster than a loop. It is not atomic: a crash can leave only the first values published. If it
        fails after the values were checked, a note on the error says how many it has published.

        More than 16,384 values are published in parts. Each part waits until the previous one is on disk, or
        on a live route until that was sent. Later calls can overtake such a batch, so await it first.

        :param values: an iterable, a NumPy or Arrow array, or a column of pandas or Polars. An iterator is
            read to its end first. Do not change the values until the call completes
        :param times: the event time of each value: a `datetime` or a pandas timestamp with a time zone, or
            nanoseconds since the Unix epoch. Defaults to the current time
        :param keys: the key of each value
        :param until: the acknowledgement level to wait for, as for `publish`
        :param timeout: how long to wait for each part, and for the acknowledgement
        :raises EncodeError: if a value does not match the schema. Nothing is published
        :raises WiringError: if a time or a key is invalid, or their number is not that of the values. Nothing
            is published
        :raises MeshfoldError: the same errors as `publish`
        """
        return self._routes.publish_many(r, values, times, keys, until, timeout)

    def replace[T = Any](
        self, r: Route[T] | str, event: Event[Any] | str, value: T, *, timeout: Duration = "30s"
    ) -> Reply[Event[T]]:
        """Replace the value of a stored reading, and return the correction:
        `await node.replace(kwh, event.id, 5.0)`.

        The correction has the device, the key and the time of the reading, and also restores one that was
        withdrawn. `history`, later pipelines and sinks follow it. The earlier versions stay readable with
        `replaced=True`. Of several corrections, the one with the newest hybrid timestamp counts.

        A node may correct its own readings, and those of the nodes that it replaces. For those of other
        producers it needs a role with `corrects`, also in an open mesh. It has to reach the store, unless it
        passes the `Event` of one of its own readings.

        :param r: the route or its address, as for `history`. It may have placeholders
        :param event: any version of the reading, or its id
        :param timeout: how long to wait until the correction is stored. It is safe to repeat the call
        :raises ConfigError: if the route has no such event
        :raises EncodeError: if the value does not match the schema
        :raises GrantDenied: if this node may not correct the reading
        :raises WiringError: if the event is the result of a pipeline, if the route has no `retention` or
            belongs to another site, or if the mesh is below format level 5
        :raises MeshfoldError: the same errors as `history` and `publish`
        """
        given = r if isinstance(r, str) else check_route(r)
        return self._routes.correct(partial(route_of, self, given), event, value, timeout)

    def withdraw(
        self,
        r: Route[Any] | str,
        event: Event[Any] | str | None = None,
        *,
        id: str | int | None = None,
        time: Instant | None = None,
        device: str | None = None,
        key: str | UUID | None = None,
        timeout: Duration = "30s",
    ) -> Reply[Event[Any]]:
        """Withdraw a stored reading, and return the withdrawal: `await node.withdraw(kwh, event.id)`, or
        `await node.withdraw(kwh, id="r17", time=yesterday)`.

        The reading is no longer part of the route's content, and a repeat of it is dropped. Only `replace`
        restores its value. Otherwise, the rules are those of `replace`.

        :param r, event, timeout: as for `replace`
        :param id, time, device, key: instead of `event`, those with which the reading was published. The
            route must then be a `Route` without placeholders. This works offline for the node's last 100,000
            readings
        :raises WiringError: if there is no reading with this `id`, or unless either `event` or `id` is passed
        :raises MeshfoldError: the same errors as `replace`
        """
        given = r if isinstance(r, str) and id is None else check_route(cast("Route[Any]", r))
        if event is None and id is not None and not isinstance(given, str):
            envelope: Envelope = {"time": time, "device": device, "key": key}
            return self._routes.publish_reading(given, id, WITHDRAWN, None, timeout, envelope)
        if event is None or any(part is not None for part in (id, time, device, key)):
            fix = "pass either an event id, or `id` with `time`, `device` and `key`"
            raise WiringError("it is not clear which reading to withdraw", fix=fix, item="event")
        return self._routes.correct(partial(route_of, self, given), event, WITHDRAWN, timeout)

    # Consuming

    @overload
    def on[T](
        self, r: Route[T], *, batch: None = None, **options: Unpack[OnOptions]
    ) -> OnDecorator[T, Event[T]]: ...

    @overload
    def on[T](
        self, r: Route[T], *, batch: int, **options: Unpack[OnOptions]
    ) -> OnDecorator[list[T], list[Event[T]]]: ...

    def on(
        self,
        r: Route[Any],
        *,
        concurrency: int = 1,
        retry: Retry | None = None,
        batch: int | None = None,
        linger: Duration | None = None,
        name: str | None = None,
        since: Position | None = None,
        failover: bool = False,
        partitions: int | None = None,
        key_by: Key = None,
        key_version: int = 1,
        lease: Duration = LEASE_S,
        provisional: bool = False,
        corrections: bool | None = None,
    ) -> OnDecorator[Any, Any]:
        """Register a function as the handler of a route's events: `@node.on(orders)`.

        You can use the decorator before or after the node is entered. The function receives the value, or the
        whole event if its parameter is annotated as `Event`. An `async def` function runs in the node's event
        loop, and a plain function runs in a thread. Events with the same key are handled in order, one at a
        time. If the node has replicas, only one of them at a time runs the handlers.

        On a route with `retention`, the handler is a durable consumer with at-least-once delivery. Its offset
        advances past an event after the function has returned, so events can be redelivered after a crash or
        a failover. If the function raises, the event is retried, and other keys continue until about 4,096
        events are pending. If it raises `Rejected`, or the retries are exhausted, the event becomes a dead
        letter, which `meshfold consumer show` lists.

        Events that the function publishes on durable routes are stored before its offset is committed. Other
        routes do not delay the commit, unless `graph.publish` or one of your own threads has published on
        them during a call.

        Each call starts with its own copy of the context variables.

        On a live route, the handler gets the events that are published after its start, and failures are
        only counted. A handler that cannot keep up loses the oldest events,
        which are also counted. A route with `latest=True` and no `retention` is handled like a live route,
        except that each run gets the values of `latest`, and then the events that replace them. If this node
        and the producer disagree on whether the route is durable, `meshfold status` reports a problem.

        :param concurrency: the maximum number of concurrent calls, up to 1,024. If it is greater than 1,
            events without a key are handled in no particular order
        :param retry: the retry policy. By default, an event on a durable route is retried indefinitely, with
            a backoff from 0.1 to 30 seconds, and an event on a live route is not retried
        :param batch: call the function with lists of up to this many items. A batch that fails is split in
            half and retried
        :param linger: how long to wait for a batch to fill, as seconds, a `timedelta`, or a string such as
            `200ms`
        :param name: the consumer name, as for `pipeline`. Defaults to the name of the function, or to
            `on/{route}` for a lambda. The placeholder `{route}` is replaced by the route, so that one
            function can handle several routes. A handler with a new name starts without an offset
        :param since: where to start if there is no committed offset, as for `pipeline`
        :param failover: run the handler on only one of the nodes that declare this name, and store its offset
            and dead letters at the broker
        :param partitions: divide the keys into 1 to 64 partitions, which are balanced across the nodes that
            declare this name. Implies `failover`. Each partition has its own offset, dead letters and
            `concurrency`. A changed number takes effect once all nodes declare it
        :param key_by: the key that determines partitioning and ordering, as for `pipeline`
        :param key_version: the version of a function in `key_by`, as for `pipeline`
        :param lease: the failover timeout, as for `pipeline`
        :param provisional: also call the function with the provisional results of windows. All updates of a
            result have the same `result_id`. By default, it gets only the final one
        :param corrections: whether the function gets the replacements and withdrawals of events that it has
            already had; see `Event.replaces`. True needs a function of events, and no `key_by`. By default,
            it skips them, and `meshfold status` says so. False skips them silently. Of the events that are
            stored when it is first declared or rewound, it always gets the current versions
        :raises WiringError: if an option is invalid; if `since`, `failover` or `partitions` is passed for a
            route without `retention`; if the function is a generator or does not take exactly one argument;
            or if this node already has a consumer with this name. On a route without `retention`, a name must
            be unique only in an interactive session, such as a notebook
        :raises GrantDenied: if this node has no grant with META_READ on the route. Without PAYLOAD_OPEN, the
            handler waits for that permission. With failover, PAYLOAD_OPEN is required, and so is a role that
            `runs` the name
        """
        from meshfold_mesh.delivery.handler_spec import HandlerSpec

        if not check_route(r).has_history and (since is not None or failover or partitions is not None):
            option = "partitions" if partitions is not None else "failover" if failover else "since"
            raise WiringError(
                f"{r.text} does not store its events, so {option}= does not apply",
                fix='declare the route with retention="7d"',
                item=option,
            )
        if key_by is not None and partitions is None:
            raise WiringError(
                f"the handler of {r.text} has no partitions",
                fix="pass partitions=, or remove key_by=",
                item="key_by",
            )

        def decorate(function: Callable[[Any], object]) -> Handler[Any, object]:
            spec = HandlerSpec.of(
                function,
                handler_name(function, name, r),
                concurrency,
                retry,
                batch,
                linger,
                key_by,
                provisional=provisional,
                corrections=corrections,
            )
            spec.require_usable_corrections(r)
            options = None
            if r.has_history:
                from meshfold_mesh.consumers.options import ConsumerOptions

                options = ConsumerOptions.of(
                    spec.name,
                    retry=spec.retry,
                    since=since,
                    failover=failover,
                    partitions=partitions,
                    lease=lease,
                    key_version=key_version,
                )
            return Handler(function, spec.name, self._consumers.handler(r, spec, options), self._reply)

        return cast("OnDecorator[Any, Any]", decorate)

    @overload
    def stream[T](
        self,
        r: Route[T],
        *,
        since: Position = "now",
        capacity: int = 1024,
        provisional: bool = False,
        corrections: bool = False,
    ) -> EventStream[T]: ...

    @overload
    def stream[T](
        self,
        r: Route[T],
        *,
        since: Position = "now",
        batches: Literal[True],
        cursor: str | None = None,
        provisional: bool = False,
        corrections: bool = False,
    ) -> AsyncGenerator[StreamBatch[T]]: ...

    def stream[T](
        self,
        r: Route[T],
        *,
        since: Position = "now",
        capacity: int = 1024,
        batches: bool = False,
        cursor: str | None = None,
        provisional: bool = False,
        corrections: bool = False,
    ) -> EventStream[T] | AsyncGenerator[StreamBatch[T]]:
        """Return the events of a route as an async iterator: `async for event in node.stream(orders)`.

        The node subscribes to the route automatically, and reads a durable route from the broker's store. On
        a `latest` route, a stream without `since` or `batches` has the current values, and then the events
        that replace them. A stream saves no offset, and it unsubscribes when it is garbage collected.

        A stream that starts `now` never applies backpressure. If its buffer is full, the oldest event is
        dropped and counted. It is therefore safe to open one for each client of a web application. A stream
        from another position has its own reader, which waits while the buffer is full.

        With `batches=True`, the iterator yields the events of a route with `retention` in batches, each with
        a cursor from which any node can resume. It has no buffer and drops nothing. The first batch is empty,
        and has the cursor of the starting point. Close the iterator before the node stops, for example with
        `contextlib.aclosing`. The events of each producer are in order. Resuming leaves no gap. It repeats an
        event only if that was stored twice, and its producer is not among the 32 most recent ones of the
        cursor. A node that shares the route reads its own events even while it is offline, as far back as its
        outbox has them.

        :param since: the position at which to start. `"now"`: the events that are stored from now on, which
            can include those of the last moment. The other positions need a route with `retention`. `"first"`
            and `"last"`: the oldest and the newest stored event. `"seq:42"`: the first event with at least
            this sequence number. An event time, written as for `history`: events with earlier times are
            skipped, until that time has passed and the reader has caught up
        :param capacity: the size of the buffer, in events
        :param batches: yield batches with cursors. `since` cannot then be `"last"` or a sequence number
        :param cursor: with `batches`, resume after the batch that had this cursor. Pass the same `since`
        :param provisional: include the provisional results of windows, as for `on`
        :param corrections: include replacements and withdrawals; see `Event.replaces`. Of the events that are
            stored when a stream begins, it always has the current versions
        :raises GrantDenied: if this node has no permission to read the route
        :raises WiringError: if `capacity` is less than 1; if `since` or `cursor` is invalid or does not
            apply; or, with `batches`, if the route has placeholders or no `retention`
        :raises SchemaMismatch: with `batches`, at the first event of a newer schema version
        :raises TransportTimeout, NoQuorum: with `batches`, if the voters do not respond at the start
        """
        route = check_route(r)
        if batches:
            return self._routes.stream_batches(
                route, since, cursor, provisional=provisional, corrections=corrections
            )
        if cursor is not None:
            raise WiringError("only batches have cursors", fix="pass batches=True", item="cursor")
        start = parse_position(since)
        if start.kind == "now":
            return self._routes.stream(
                route, start, capacity, provisional=provisional, corrections=corrections
            )
        return self._consumers.stream(
            route, start, capacity, provisional=provisional, corrections=corrections
        )

    def pipe[T](self, r: Route[T]) -> Pipeline[T, Consumer]:
        """Start building a pipeline whose inputs and outputs are routes of the mesh. See `Graph.pipe`.

        The terminal operation of the pipeline subscribes to all of its inputs, and `into` shares its output.

        If an input is durable, `into` creates a consumer, and accepts the same options as `Node.pipeline`.
        The consumer is named after its output by default. After a restart it resumes from its checkpoint, and
        stores each result exactly once. In contrast, `stream` saves no offset, and starts at its `since`,
        which defaults to `"now"` as for `Node.stream`. If all inputs are live, the pipeline runs in the
        node's graph without checkpoints.

        If the node has replicas, only one of them at a time runs the pipelines that end with `into`.

        The terminal operation raises `GrantDenied` if this node has no permission to read an input or to
        publish an output. It raises `WiringError` if the name is already in use, if an option requires a
        durable input, or if `observe` is used with a durable input.
        """
        return self._consumers.pipe(check_route(r))

    def pipeline(
        self,
        name: str,
        *,
        retry: Retry | None = None,
        since: Position | None = None,
        failover: bool = False,
        partitions: int | None = None,
        key_by: PartitionBy = None,
        key_version: int = 1,
        outputs: Iterable[Route[Any]] | None = None,
        lease: Duration = LEASE_S,
        state_bytes: int | None = None,
        closed_after: EventDuration | None = None,
    ) -> Callable[[Build], Consumer]:
        """Run several pipelines or actors as one consumer with one checkpoint: `@node.pipeline("alarms")`.

        The decorated function receives an empty graph, and installs the pipelines or actors in it. It is
        called once when it is declared, and again whenever the consumer is restored from a checkpoint.

        Durable inputs are read in the order in which the broker stored them. The offset, state, dead letters
        and outputs are committed atomically, and outputs are sent only after the commit. Downstream consumers
        therefore see each output exactly once. Other side effects of your functions can be repeated.

        A new version rebuilds the state that is missing or does not fit from the stored input, and repeats no
        result. If that would lose state, the consumer fails with an error that names the rewind to accept it.

        The graph may also read live and `latest` routes, for example as a lookup table, and publish on such
        routes. Live events are delivered at most once. If the node has replicas, only one of them at a time
        runs the consumer, unless it is partitioned.

        If all inputs are live, the pipeline runs in memory, as with `pipe`. The function is then called once
        more, with the node's graph. Nothing is saved, a failure is counted and not retried, and of the
        options only `outputs` applies. Actors start in a thread, and receive events once `ready` completes. A
        pipeline that has a `latest` input, an actor that no input leads to, or a connection to an actor on
        another node always has a checkpoint.

        :param name: the consumer name: up to about 40 characters from `a-z 0-9 . _ / -`. A consumer with a
            new name starts without an offset or state
        :param retry: the retry policy for functions, windows, timers and actors that have none of their own.
            When the retries are exhausted, the event becomes a dead letter. The state changes and outputs of
            a failed attempt are rolled back. Defaults to `Retry(3)`
        :param since: where to start if there is no checkpoint: a position as for `stream`, except `"now"`.
            Defaults to `"first"`. Events before an event time only build the state. Results whose state
            lacks some of them are tainted `STATE_PARTIAL`
        :param failover: run the consumer on only one of the nodes that declare this name, and store its
            checkpoints at the broker. By default it runs on this node, with checkpoints on the local disk. If
            a new version of your program changes this option, the checkpoint is migrated
        :param partitions: divide the keys into 1 to 64 partitions, which are balanced across the nodes that
            declare this name. Implies `failover`. Events with the same key reach the same partition, in
            order. Changing the number rebuilds the state
        :param key_by: the partition key: an expression, or a function of the value that gives a string or an
            integer. It must give the same result on every node. An event for which it gives no key becomes a
            dead letter. Defaults to the key of the event, and events without a key then share one partition,
            except those of a table or a trigger, which all partitions get. With several inputs, pass a
            mapping from each partitioned input to its key. The remaining inputs are broadcast to all
            partitions
        :param key_version: change it after an edit that Meshfold cannot detect, such as one of a function in
            `key_by`. The partitions are then reassigned, and the state is rebuilt. Without partitions, it
            only keeps late input from recomputing the earlier results
        :param outputs: the routes to publish to the mesh. Defaults to all routes that the operators write,
            except those in the layer `internal`
        :param lease: with failover, the time after which another node takes over from a failed one, from 0.2
            to 60 seconds
        :param state_bytes: with failover, the maximum saved size of a partition's state, at least 1 MiB.
            Defaults to 32 MiB. A state takes up to about four times its size at the broker
        :param closed_after: the age from which on a result is no longer corrected, such as `"35d"`. With
            `"0s"`, no result is. By default, results are corrected for as long as their input is stored
        :raises GrantDenied: if no role of this node `reads` the inputs and `publishes` the outputs or, with
            failover, `runs` the name
        :raises WiringError: if an option is invalid; if the name is already in use on this node; if the
            function installs neither an input nor an actor. With a checkpoint: if it installs a queue outside
            of a network, or if the node's state directory is temporary and `failover` is not set. In memory:
            if an option does not apply, or another such pipeline writes the same intermediate route
        :raises ConfigError: if `lease` is out of range
        """
        from meshfold_mesh.consumers.options import ConsumerOptions
        from meshfold_mesh.consumers.pipelines.definitions import pipeline_tasks
        from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring

        options = ConsumerOptions.of(
            name,
            retry=retry,
            since=since,
            failover=failover,
            partitions=partitions,
            lease=lease,
            state_bytes=state_bytes,
            key_version=key_version,
            closed_after=closed_after,
        )

        def declare(build: Build) -> Consumer:
            wiring = OperatorWiring.of(name, build, outputs)
            if not wiring.is_in_memory:
                return self._consumers.pipeline(options, pipeline_tasks(options, wiring, key_by))
            given: ConsumerArguments = {
                "retry": retry,
                "since": since,
                "failover": failover,
                "partitions": partitions,
                "key_by": key_by,
                "state_bytes": state_bytes,
                "closed_after": closed_after,
            }
            if lease != LEASE_S:
                given["lease"] = lease
            if key_version != 1:
                given["key_version"] = key_version
            return self._consumers.pipeline_in_memory(name, wiring, given)

        return declare

    def plan_join(
        self,
        name: str,
        left: JoinInput,
        right: JoinInput,
        *,
        within: EventDuration | None = None,
        partitions: int = 16,
        retry: Retry | None = None,
        since: Position | None = None,
        lease: Duration = LEASE_S,
        state_bytes: int | None = None,
        closed_after: EventDuration | None = None,
    ) -> MeshJoinPlan:
        """Choose a strategy for joining two durable routes, as `graph.shapes.plan_join` does for local ones.

        The plan runs as a partitioned consumer. See `pipeline` for the options.

        :raises WiringError: if an option is invalid, or if no join strategy is correct for these inputs
        """
        from meshfold_mesh.consumers.options import ConsumerOptions
        from meshfold_mesh.consumers.pipelines.join import MeshJoinPlan

        options = ConsumerOptions.of(
            name,
            retry=retry,
            since=since,
            partitions=partitions,
            lease=lease,
            state_bytes=state_bytes,
            closed_after=closed_after,
        )
        start = partial(self._consumers.pipeline, options)
        return MeshJoinPlan(options, left, right, within, start)

    def queue[T](
        self,
        name: str,
        jobs: Route[T],
        *,
        retry: Retry | None = None,
        since: Position | None = None,
        results: Route[Any] | None = None,
        dead_letter_route: Route[T] | None = None,
        groups: Iterable[str] | None = None,
        delivery_mode: DeliveryMode = "mpmc_unique",
        ordering_policy: OrderingPolicy = "fifo",
        weights: Mapping[str, int] | None = None,
        capacity: int = 1024,
        max_bytes: int | None = None,
        ttl: Duration | None = None,
        job_lease: Duration = 30.0,
        host: bool = True,
        lease: Duration = LEASE_S,
        corrections: bool | None = None,
    ) -> WorkQueue[T]:
        """Declare a work queue that distributes the events of a durable route to workers on any node.

        A job is redelivered until a worker acknowledges it or it becomes a dead letter, and its result is
        published exactly once. The queue itself runs on one node at a time, like a `pipeline` with failover.
        Provisional results are not jobs. See `pipeline` for `name`, `since`, `lease` and further errors.

        :param retry: the retry policy for failed jobs. Later jobs with the same key wait during the retries.
            Raising `Rejected` in a `with job` block skips them. Defaults to 20 retries within 15 minutes
        :param results: the route on which the values of `job.ack(result)` are published
        :param dead_letter_route: a route that receives a copy of each dead letter
        :param groups: the consumer groups. Each group receives every job, even while it has no workers.
            Defaults to one group named `consumers`, or to no groups with `mpmc_replicated`
        :param delivery_mode: which workers receive a job. `mpmc_unique`: one worker in each group.
            `mpmc_replicated`: every worker. `key_affine`: the worker to which the job's key is assigned.
            `mpsc_serial`: the only worker. It cannot be changed later
        :param ordering_policy: any ordering policy of a mailbox except `latest_only`. It cannot be changed
            later
        :param weights: with `weighted_fair`, the number of turns that each key gets
        :param capacity: the maximum number of jobs in the queue, up to 16,384. Further jobs remain in the
            route until there is room
        :param max_bytes: the maximum total payload size of those jobs, up to 16 MiB. Defaults to 2 MiB
        :param ttl: how long a job may wait in the queue before it expires. By default jobs do not expire
        :param job_lease: the time after which a job returns to the queue if its worker has not started it, or
            has dropped it
        :param host: whether the queue may run on this node. With False, the node needs only the grants that
            `WorkQueue.consumer` requires
        :param corrections: whether corrections become further jobs, as for `on`. The queue keeps True or
            False until it is declared with the other value
        :raises SchemaMismatch: if `dead_letter_route` and `jobs` have different schemas
        """
        from meshfold_core.flow.mailbox import MailboxConfig
        from meshfold_mesh.consumers.options import ConsumerOptions
        from meshfold_mesh.consumers.queues.settings import QueueSettings

        options = ConsumerOptions.of(name, retry=retry, since=since, failover=True, lease=lease)
        descriptor = MailboxConfig(
            capacity,
            delivery_mode,
            ordering_policy,
            max_bytes=max_bytes,
            ttl=ttl,
            lease=job_lease,
            retry=retry,
            weights=weights or {},
        )
        settings = QueueSettings.of(
            name,
            jobs,
            descriptor,
            results,
            dead_letter_route,
            groups,
            options.reading(),
            corrections=corrections,
        )
        return self._consumers.queue(options, settings, host=host)

    # Calls and write requests

    def serve[Request, Response](
        self, call: CallRoute[Request, Response], *, concurrency: int = 64
    ) -> ServeDecorator[Request, Response]:
        """Register a function as the server of a remote call: `@node.serve(quote)`.

        You can use the decorator before or after the node is entered. An `async def` function runs in the
        node's event loop, and is cancelled at the caller's deadline. A plain function runs in a thread. If
        the function raises an exception, the caller receives it.

        Requests are load-balanced across all nodes that serve the call. When this node shuts down, calls in
        progress may finish within the setting `shutdown_timeout`, and queued calls go to other nodes.

        :param concurrency: the maximum number of concurrent calls, up to 1,024. The node accepts up to 4,096
            outstanding calls, and further calls wait at their callers
        :raises WiringError: if the function is a generator or does not take exactly one argument, or if this
            node already serves the call
        :raises GrantDenied: if the rules do not allow this node to serve the call
        :raises SchemaMismatch: if this node served the call before with an incompatible request schema of the
            same version
        """
        from meshfold_mesh.delivery.handler_spec import HandlerSpec

        def decorate(function: Callable[[Any], object]) -> Handler[Any, object]:
            spec = HandlerSpec.of(function, call.text, concurrency, None, None, None)
            server = self._lifecycle.declare(
                f"the server of {call.text}", lambda session: session.calls.serve(call, spec)
            )
            return Handler(function, call.text, server, self._reply)

        return cast("ServeDecorator[Request, Response]", decorate)

    def call[Request, Response](
        self,
        call: CallRoute[Request, Response],
        request: Request,
        *,
        timeout: Duration = "10s",
        traceparent: str | None = None,
    ) -> Reply[Response]:
        """Call a function that a node serves, and return its response: `await node.call(quote, order)`.

        The function runs at most once. Calls are not stored, and their order is not guaranteed. The request
        and the response are encrypted end to end between the two nodes.

        :param timeout: the deadline for the call, up to one hour, including the wait for a server. Inside a
            served function, the deadline of that function also applies
        :param traceparent: the W3C trace context of the caller. Defaults to the active OpenTelemetry span
        :raises Exception: the exception that the function raised, with its message and its plain attributes.
            It has the same class if this process has that class. Otherwise it has the nearest base class, or
            is a `CallFailed`
        :raises TransportTimeout: if no response arrives in time. Its field `may_have_run` is false if no
            server accepted the call
        :raises GrantDenied: if the rules do not allow this node to make the call. A node needs no rule for a
            call that it serves itself
        :raises EncodeError, SchemaMismatch, DecodeError: if the request or the response does not match its
            schema, on either node
        :raises TooLarge: if the request or the response exceeds 512 KiB
        :raises WiringError: if the node is not connected, the timeout is out of range, or the call is
            addressed to a site to which this one has no direct link
        """
        timeout_s = to_seconds(timeout, "timeout")
        if not 0 < timeout_s <= TIMEOUT_S_MAX:
            raise WiringError(
                f"a call cannot have timeout={timeout!r}", fix="use up to an hour", item="timeout"
            )
        client = self._running().calls.client
        value = typed_value(call.request, request, "the request")
        return self._reply(
            client.call(call, value, min(timeout_s, time_left_s()), traceparent or active_traceparent())
        )

    def request[T](
        self,
        r: Route[T],
        value: T,
        *,
        timeout: Duration = 5.0,
        node: str | None = None,
        token: Token | None = None,
        key: str | None = None,
        time: Instant | None = None,
        correlation: str | None = None,
        parents: Iterable[Event[Any] | str] | None = None,
        traceparent: str | None = None,
    ) -> Reply[WriteResponse[T]]:
        """Send a write request, such as a new setpoint, to the owner of a request route,
        and return the outcome.

        For general request-response communication, use `call` instead.

        The value is encrypted for the owner. The owner checks the grant, its budget and the fence, and then
        publishes the value on its request route at most once. It accepts this node's requests for a route in
        call order. A request is never stored for later delivery. See `Shadow.device` for how it is applied.

        :param timeout: the overall deadline. The owner waits for the device for up to 80% of it. It rejects a
            request whose deadline has passed, even if the clocks of the two nodes differ
        :param node: the name of the owner, if several nodes share the route
        :param token: the fencing token of a leadership, if the route is shared with a fence
        :param key: the partition key of the event. Like `time`, `correlation` and `parents`, it has the same
            meaning as in `Graph.publish`. The event inherits from its parents as in `publish`
        :param traceparent: a W3C trace context that the event continues, within this site
        :raises Exception: the exception that the device raised in time, with its class and message as in
            `call`
        :raises GrantDenied: if this node has no grant with WRITE_REQUEST on the route
        :raises TransportTimeout: if no node shares the route, or if no response arrives. In the second case
            the value may or may not have been written. Its field `may_have_run` is false if the device was
            busy until the request expired
        :raises EncodeError, SchemaMismatch: if the value does not match the schema, on either node
        :raises TooLarge: if the value exceeds 512 KiB
        :raises Fenced: if a newer leader has been elected
        :raises WouldBlock: if the owner has no credit for the event. Nothing is written
        :raises FrameRejected: with the reason `limit` if the grant's budget is exceeded, with the reason
            `fence` if this node did not win the token, or if the response fails authentication
        :raises ConfigError: if several nodes share the route and `node` is omitted
        :raises WiringError: if `r` is not a request route, a token is passed for a route without a fence,
            `time` exceeds 64 bits, or `r` belongs to a site to which this one has no direct link
        """
        timeout = to_seconds(timeout, "timeout")
        client = self._running().clients.writes
        parents = None if parents is None else list(parents)
        return self._reply(
            client.request(
                r,
                value,
                timeout_s=timeout,
                node=node,
                token=token,
                key=key,
                time=None if time is None else instant_ns(time, "time"),
                correlation=correlation,
                parents=parents or (),
                inherited=inherited(parents),
                traceparent=traceparent,
            )
        )

    # Connectors

    def source(
        self,
        name: str,
        source: Source,
        *,
        into: Route[Any],
        failover: bool = False,
        linger: Duration | None = None,
        silent_after: Duration | None = None,
        ahead_max: Duration | None = "1m",
        behind_max: Duration | None = "3650d",
        ids_max: int = 100_000,
        max_age: Duration | None = None,
        setpoints: WriteBinding[Any, Any] | None = None,
    ) -> Bridge:
        """Run a source connector, which publishes readings from an external system on a durable route.

        You can call this method before or after the node is entered. The readings, their ids and the source's
        offset are committed in one local transaction. Only then does the source acknowledge the readings, and
        consumers on this node receive them from disk, even while the broker is unavailable. The source
        reconnects indefinitely after failures, and `meshfold status` shows why it is disconnected.

        Only readings of good quality become events, in the order in which they were read. Two companion
        routes carry the rest: `STREAM-quality` has each change in the quality of a tag, and `STREAM-refused`
        has the records that were rejected. A rejected record does not stop the source.

        The returned bridge is `ready` while the source is connected. Its `counters` count the readings that
        were `published`, `repeated`, `refused` or `not_good`, those that `corrected` another, and the
        `connections`, `failures` and `gaps`.

        :param name: the name under which the offset is saved: up to 64 characters from `a-z 0-9 _ -`
        :param failover: run the source on only one of the nodes that declare it, namely the leader of the
            election `connectors/NAME`. Offsets and ids remain local to each node, so the backlog that a
            node reads when it wins may have repeats, and is a gap
        :param linger: the time between two transactions of a steady source. The first reading after a pause
            is committed at once, and so is a backlog or the full window of a peer. The default is a second,
            or 50 ms for a source without `CollectsReadings`. Lower it for alarms. If the route has a higher
            `linger`, that applies, up to one minute
        :param silent_after: mark a tag as bad if it has no reading for this long. By default there is no such
            limit
        :param ahead_max: reject readings whose timestamps are ahead of this node's clock by more than this.
            None accepts all timestamps
        :param behind_max: reject readings whose timestamps are older than this, such as those of a device
            whose clock starts in 1970 or 2000. None accepts all timestamps since 1970
        :param ids_max: how many readings with ids the node remembers for the route. It looks up older ones
            in the store
        :param max_age: how old a reading with its own time is at most when the source returns it, unless it
            is catching up. It replaces the `max_age` of the route; see `route`
        :param setpoints: a write binding with `acknowledged=True`. Each request is written to the tag that
            its key names. It is written within three seconds of its arrival and while the requester is still
            waiting, or not at all. Its outcome is `refused` if the device is offline, or if less than one
            second of that time remains
        :raises WiringError: if an argument is invalid, the name is already in use, the route is not durable,
            or another source publishes one of the same tags on the route; or if this node is a replica, has a
            temporary state directory, reads the route, or shares it with different options
        :raises GrantDenied: if this node does not own the route and its two companion routes
        """
        from meshfold_mesh.connectors.options import SourceOptions

        options = SourceOptions.of(
            name,
            source,
            into,
            failover=failover,
            linger=linger,
            silent_after=silent_after,
            ahead_max=ahead_max,
            behind_max=behind_max,
            ids_max=ids_max,
            max_age=max_age,
            setpoints=setpoints,
        )
        return self._consumers.source(name, source, options)

    def sink(
        self,
        name: str,
        sink: Sink,
        *,
        of: Route[Any],
        retry: Retry | None = None,
        since: Position | None = None,
        failover: bool = False,
        lease: Duration = LEASE_S,
        batch: int | None = None,
        linger: Duration | None = None,
        timeout: Duration = "30s",
        corrections: bool | None = None,
    ) -> Consumer:
        """Run a sink connector, which writes the events of a durable route to an external system.

        You can call this method before or after the node is entered. The sink is a consumer, and receives the
        events of each key in order. While the external system is unavailable, events remain in the store for
        the retention period of the route. The sink reconnects indefinitely after failures, and
        `meshfold status` shows why it is disconnected.

        An event that the sink rejects becomes a dead letter, which `meshfold consumer show` lists, and the
        sink continues. If the external system stores the offset together with the events, that offset takes
        precedence, and each event is written exactly once. A sink gets only final results, unless it can
        replace provisional ones, as `Postgres` and `Influx` do.

        The returned consumer is `ready` once the sink has connected. It has the `counters` of a handler. In
        addition, they count the events that this process has `written` or `rejected`, and its `batches`,
        `connections` and `failures`.

        :param name: the consumer name: up to about 40 characters from `a-z 0-9 _ -`
        :param retry: the retry policy for failed writes. A batch that fails is split in half and retried, and
            an event becomes a dead letter when its retries are exhausted. Connection failures do not count as
            attempts. By default, writes are retried indefinitely
        :param since: where to start if there is no committed offset, as for `pipeline`
        :param failover: run the sink on only one of the nodes that declare this name, and store its offset
            and dead letters at the broker
        :param lease: the failover timeout, as for `pipeline`
        :param batch: the maximum number of events in one write. Defaults to the sink's attribute `batch`, or
            to 1,000
        :param linger: how long to wait for a batch to fill. Defaults to the sink's attribute `linger`.
            Without one, events are written at once, but at most ten batches a second that are not full.
            A sink that stops writes its batch without waiting
        :param timeout: the time after which a write counts as failed
        :param corrections: whether the sink gets corrections, as for `on`. Defaults to the sink's attribute
            `corrections`, which is true for `Postgres`, `Influx` and `Parquet`
        :raises WiringError: if an argument is invalid, the name is already in use, the route is not durable,
            or this node is a replica
        :raises GrantDenied: in the same cases as `on`
        """
        from meshfold_mesh.connectors.options import SinkOptions

        options = SinkOptions.of(
            name,
            sink,
            of,
            retry=retry,
            since=since,
            failover=failover,
            lease=lease,
            batch=batch,
            linger=linger,
            timeout=timeout,
            corrections=corrections,
        )
        return self._consumers.sink(name, sink, options)

    # Stored events

    @explain_keywords(
        {
            **dict.fromkeys(("start", "after"), "use `since`"),
            **dict.fromkeys(("end", "stop", "before"), "use `until`"),
        }
    )
    def history[Stored = Any](
        self,
        r: Route[Stored] | str,
        *,
        since: Position | None = None,
        until: TimeBound | None = None,
        device: str | None = None,
        key: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        replaced: bool = False,
        timeout: Duration = "2m",
    ) -> Reply[History[Stored]]:
        """Return the stored events of a durable route whose event times are in the range [`since`, `until`).

        An index limits the query to the parts of the store that can match, including those that a producer
        uploaded late. The events are sorted by event time, and are not published in the local graph. If
        events are missing, the result lists them in `gaps`, and without `limit` the node logs a warning.

        With `limit`, the result is one page, and has a `cursor` unless it is the last. Pages follow the order
        of storage and have each event once. They can include events that were stored after the first page was
        read. Only the last page has the gaps.

        Each result of a window appears once, also across pages: as its final event, or else as its last
        provisional update. Pages have the provisional results after all other events.

        A corrected reading or result appears as its current version, and a withdrawn one does not appear. All
        pages apply the corrections that were stored before the first page was read.

        :param r: a route, or an address such as `"{depot}/taxi/fares"`. The schema is then the one that the
            mesh has, and a record is a `dict`
        :param since, until: an event time, which is a `datetime` with a time zone, a `date` (midnight UTC),
            either as ISO 8601 text, nanoseconds since the Unix epoch, or an age such as `"1d"`. `since` can
            also be `"first"`, but no other position
        :param device, key: select only the events with this device, and with this key
        :param limit: the maximum number of events in a page. A page also ends at about 32 MiB of values
        :param cursor: from the previous page of the same query. It does not expire, and works on any node
        :param replaced: return all versions: also those that were replaced, and the withdrawals
        :param timeout: how long to wait for each batch of events
        :raises WiringError: if the route is live or retains only its latest values, if `since` is invalid,
            if `until` is before it, if `limit` is not positive, or if the cursor belongs to another query
        :raises GrantDenied: if this node has no permission to read the route, or if all events in the range
            were stored before it received that permission
        :raises ConfigError: if the mesh has no durable route with that address
        :raises SchemaMismatch, DecodeError: if no event in the range matches the schema
        :raises TooLarge: without `limit`, if the range has more than two million events. With it, if the
            query covers more than about 20,000 runs of producers. Also for a million provisional results
            or corrections
        :raises TransportTimeout, NoQuorum: if the broker or the voters do not respond
        """
        selection = selection_of(since, until, key, device)
        given = r if isinstance(r, str) else check_route(r)
        timeout_s = positive_ns(timeout, "timeout") / 1e9

        async def read() -> History[Stored]:
            route = await route_of(self, given)
            return await read_history(
                self._lifecycle, route, selection, (since, until), cursor, limit, timeout_s, replaced=replaced
            )

        return self._reply(read())

    def latest[Stored = Any](
        self,
        r: Route[Stored] | str,
        *,
        device: str | None = None,
        key: str | None = None,
        timeout: Duration = "2m",
    ) -> Reply[dict[FullKey, Event[Stored]]]:
        """Return the most recently published event of each device and key of a durable route, from the store.

        No producer has to run. A key is missing if its events do not match the schema. Unless the route has
        `latest=True`, it is also missing if they have all expired, or predate this node's permission. An
        event is under its `full_key`: under `(device, key)` if it has a device, and otherwise under its key,
        which can be None. A lower fencing token never replaces a higher one.

        Among the results of windows, it returns the last update of the newest window, which can be
        provisional. A correction changes the result only if it replaces that event. If that is withdrawn, the
        previous event of its key takes its place.

        :param r: a route or an address, as for `history`
        :param device, key: select only the events with this device, and with this key
        :param timeout: how long to wait for each batch of events
        :raises WiringError: if the route has neither `retention` nor `latest=True`
        :raises TooLarge: if the route has more than a million keys
        :raises ConfigError, GrantDenied, SchemaMismatch, DecodeError, TransportTimeout, NoQuorum: as for
            `history`
        """
        selection = selection_of(None, None, key, device)
        given = r if isinstance(r, str) else check_route(r)
        timeout_s = positive_ns(timeout, "timeout") / 1e9

        async def read() -> dict[FullKey, Event[Stored]]:
            return await read_latest(self._lifecycle, await route_of(self, given), selection, timeout_s)

        return self._reply(read())

    def export(
        self,
        r: Route[Any],
        path: str | Path,
        *,
        since: Position | None = None,
        until: TimeBound | None = None,
        device: str | None = None,
        key: str | None = None,
        replaced: bool = False,
        progress: Callable[[int, float], object] | None = None,
        timeout: Duration = "2m",
    ) -> Reply[Exported]:
        """Write the events that `history` would return to a file, without holding them all in memory.

        The file formats are those of `History.save`. The result has the number of `events` and the `gaps`. If
        the export fails, no file is created.

        :param since, until, device, key, replaced, timeout: as for `history`
        :param progress: a callback that repeatedly receives the number of events so far, and the fraction of
            the query that is done, from 0 to 1
        :raises MeshfoldError: the same errors as `history` and `History.save`
        """
        selection = selection_of(since, until, key, device)
        route = check_route(r)
        timeout_s = positive_ns(timeout, "timeout") / 1e9
        return self._reply(
            export_history(
                self._lifecycle, route, Path(path), selection, progress, timeout_s, replaced=replaced
            )
        )

    # Coordination

    def election(self, name: str) -> Election:
        """Return the leader election with this name.

        Any node can be a candidate. At most one node leads at a time, and each leader gets a fencing token.

        :param name: up to 128 characters from `a-z 0-9 . _ / -`
        :raises WiringError: if the name is invalid
        """
        return self._lifecycle.election(name)

    @property
    def control_log(self) -> NodeLog:
        """The control log of the mesh, which is durable and linearizable.

        It has a small capacity, so use it for configuration and coordination, and not for data.
        """
        session = self._running
        from meshfold_mesh.rpc.control_log import NodeLog

        return NodeLog(lambda: session().voter_client, lambda: session().voter.log_status(), self._reply)

    # Operations

    @property
    def diagnostics(self) -> NodeDiagnostics:
        """Read-only insight into this node and the mesh: health reports, members, lineage and flow audits."""
        from meshfold_mesh.node.diagnostics import NodeDiagnostics

        return NodeDiagnostics(self._lifecycle)

    @property
    def admin(self) -> NodeAdmin:
        """The administrative client, which queries other nodes and changes the policy and the voters.

        The grants of this node determine which of these operations are permitted.
        """
        from meshfold_mesh.node.admin import NodeAdmin

        return NodeAdmin(self._lifecycle, self)

    @property
    def tokens(self) -> NodeTokens:
        """The bearer tokens of the mesh, for clients that are not members."""
        from meshfold_mesh.node.node_tokens import NodeTokens

        return NodeTokens(self._lifecycle)

    @property
    def bridge(self) -> NodeBridge:
        """The local graph of this node, and the methods that connect its routes to the mesh explicitly."""
        return self._bridge

    # Internals

    @property
    def _shutdown(self) -> Shutdown:
        return self._running().me.shutdown

    def _running(self) -> Session:
        return self._lifecycle.running()

    def _reply[T](self, work: Coroutine[Any, Any, T] | asyncio.Future[T]) -> Reply[T]:
        return self._lifecycle.reply(work)

    @staticmethod
    @contextlib.asynccontextmanager
    async def _run_companion(name: str, context: Context, **options: Any) -> AsyncGenerator[CompanionNode]:
        """Run an additional node in this event loop. A replica uses it to act as its member."""
        from meshfold_mesh.node.replica_consumers import CompanionNode

        async with Node(name, context, **options) as node:
            yield CompanionNode(node._running(), node._consumers.pipes(node._running()))


def _path_text(path: str | Path | None) -> str | None:
    return None if path is None else str(path)
