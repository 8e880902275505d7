"""`meshfold route`: list and inspect routes, and read and publish events with the user's grants."""

import asyncio
import contextlib
import dataclasses
import json
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.durations import bound_ns, instant_ns
from meshfold_core.errors import (
    ConfigError,
    EncodeError,
    GrantDenied,
    MeshfoldError,
    NoQuorum,
    NotLeader,
    SchemaMismatch,
    TransportTimeout,
    WiringError,
)
from meshfold_core.history.gap import time_text
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event, event_document, queried_event
from meshfold_core.model.keys import FullKey, is_selected
from meshfold_core.model.registry import Action
from meshfold_core.model.results import bounds_of
from meshfold_core.model.route import RETENTION_S_MAX, Route
from meshfold_core.schema import Schema
from meshfold_core.writes.device_state import DeviceState
from meshfold_mesh.base.durations import parse_duration
from meshfold_mesh.base.sizes import parse_size
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.declarations import DECLARE_LIVE, DeclareLive, FoundDeclaration
from meshfold_mesh.protocol.flow_totals import (
    ACCOUNTING,
    FlowTotals,
    OutboxBacklog,
    audit_of,
    lag_text,
    reader_of,
    totals_of,
)
from meshfold_mesh.protocol.latest_routes import has_snapshots
from meshfold_mesh.protocol.lineage import RemovedCause
from meshfold_mesh.protocol.node_queries import LATEST, LatestQuery, QueriedEvent
from meshfold_mesh.protocol.purge import DURABLE_PURGE, PurgeRequest, PurgeResponse
from meshfold_mesh.protocol.route_rows import RowsQuery
from meshfold_mesh.protocol.store import (
    DURABLE_RETENTION,
    DURABLE_STATE,
    SIZE_BYTES_MAX,
    Retention,
    RouteStateQuery,
    SetRetention,
    WantedRetention,
)
from meshfold_mesh.route_lookup.declarations import (
    ask_voters,
    declaration_for_reading,
    look_up,
)
from meshfold_mesh.route_lookup.responses import require_response
from meshfold_mesh.route_lookup.routes import (
    LOAD_S,
    MeshRoute,
    describe_route,
    find_route,
    latest_stored,
    require_declaration,
    stored_if_known,
    whole_catalog,
)
from meshfold_ops.cli.confirmation import Yes, confirm
from meshfold_ops.cli.export import export
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.lookup.consumers import accept_gaps

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("app", "parse_json")

#: The schemas that `route publish` can give a new route. `bytes` is missing because JSON cannot express it.
SCHEMAS: dict[str, type] = {"float": float, "int": int, "bool": bool, "str": str, "json": dict}
#: Explanations that `route show` appends to some of its lines.
NOTES = {
    "declared_by": " (the member that has set its schema, storage and secrecy; null without a declaration)",
    "published": " (since its node started; for a task, on all nodes that have run it)",
    "live": " (whether its owner also sends its events live)",
    "stored": " (of all runs; an outage can add duplicates, which readers skip)",
}
LINE_CHARS_MAX = 1024 * 1024
#: Seconds after which `route publish` looks up the declaration of a live route again.
CHECK_S = 1.0
RouteText = Annotated[
    str, typer.Argument(description="route as OWNER/FAMILY/STREAM, or its full six-token address")
]
DeviceFilter = Annotated[str | None, typer.Option("--device", description="only the events of this device")]
KeyFilter = Annotated[str | None, typer.Option("--key", description="only the events with this key")]
app = typer.Typer(no_args_is_help=True, description="List, inspect, read, write and export routes.")
app.command()(export)


class _StoredSize(Record, frozen=True):
    events: int
    size_bytes: int


class _Shown(Record, frozen=True, kw_only=True, omit_defaults=True):
    """What `route show` adds to a `MeshRoute`."""

    latest: bool = False
    retention: Retention | None = None
    stored: _StoredSize | None = None
    readers: dict[str, FlowTotals]
    outboxes: list[OutboxBacklog]
    silent: list[str]


class _Published(Record, frozen=True, omit_defaults=True):
    route: str
    events: list[str]
    #: for a request route
    writes: list[dict[str, str]] | None = None


async def _show(node: Node, text: str) -> tuple[MeshRoute, _Shown]:
    """Return a route, and its store and readers."""
    route, _ = await describe_route(node, text)
    if route.direction == "read":
        # Only a reader has described it.
        route = msgspec.structs.replace(route, direction=None, live=None, published=None, node=None)
    stored = await stored_if_known(node, text)
    audit = audit_of(
        require_response(await node.diagnostics.inspector.rows(RowsQuery(ACCOUNTING, [route.route])))
    )
    flow = [row for row in audit.routes if row.route == route.route]
    queues = [row for row in audit.local if row.route == route.route]
    readers = {
        reader: totals_of(
            [row for row in flow if reader_of(row) == reader],
            [row for row in queues if reader_of(row) == reader],
        )
        for reader in dict.fromkeys(map(reader_of, flow))
    }
    outboxes = [backlog for backlog in audit.outboxes if backlog.route == route.route]
    shown = _Shown(readers=readers, outboxes=outboxes, silent=audit.silent)
    if stored is not None:
        size = _StoredSize(stored.events, stored.size_bytes)
        shown = msgspec.structs.replace(
            shown, latest=has_snapshots(stored.delivery), retention=stored.retention, stored=size
        )
    return route, shown


def _route_lines(route: MeshRoute, shown: _Shown) -> list[str]:
    readers = [
        f"reader {name}: {totals.rate_hz:.1f}/s, {totals.pending} waiting, {totals.lost} lost"
        + (" + an unknown tail (a producer has ended or is silent)" if totals.unknown_tail else "")
        + (f", reads the store {lag_text(totals)}" if lag_text(totals) else "")
        for name, totals in shown.readers.items()
    ]
    fields = msgspec.to_builtins(route) | msgspec.to_builtins(shown)
    return [
        *(
            f"{key}: {json.dumps(value)}{NOTES.get(key, '')}"
            for key, value in fields.items()
            if key not in ("readers", "outboxes", "silent")
        ),
        *(readers or ["no reader reports events"]),
        *(backlog.text for backlog in shown.outboxes),
        *no_response_lines(shown.silent),
    ]


async def _stored_event(
    node: Node, text: str, device: str | None, key: str | None
) -> QueriedEvent | MeshfoldError | None:
    """Return the latest event in the store, or an error that the memory of a node can make up for."""
    try:
        declared = await declaration_for_reading(node, Address.parse(text))
    except MeshfoldError as error:
        if not error.retryable:
            raise
        # Without the voters it is unknown whether the store has an event, so "no event" would be wrong.
        return error
    if declared is None or declared.storage == "live":
        return None
    # The memory of an owner can have a value that a later one, or a higher token, has replaced.
    try:
        events = await latest_stored(node, declared.route(), device, key)
    except SchemaMismatch as error:
        # Only the owners can decode it.
        return error
    return msgspec.convert(queried_event(events[-1]), QueriedEvent) if events else None


async def _event_in_memory(
    node: Node, route: MeshRoute, device: str | None, key: str | None
) -> QueriedEvent | None:
    """Return the latest event of the owners, or else that of a reader, unless the route is durable."""

    async def fetch(*names: str) -> QueriedEvent | None:
        responses = await all_of(
            node.admin.query(LATEST, LatestQuery(route.address, key, device=device), node=name)
            for name in names
        )
        events = (response.event for response in responses if response.event is not None)
        return max(events, key=lambda event: (event.time, event.seq), default=None)

    event = await fetch(*route.owners)
    return (
        await fetch(route.node) if event is None and route.node and route.storage in (None, "live") else event
    )


def _catalog_line(route: MeshRoute) -> str:
    owners = ", ".join(route.owners) or "(no owner responds)"
    if route.direction == "local":
        owners = f"{', '.join(route.local)} (not shared)"
    if Address.parse(route.address).placeholders:
        owners = "(has placeholders)"
    schema = "(no declaration)" if route.schema is None else route.schema.get("name")
    stored = "" if route.stored_events is None else f"  ({route.stored_events} events stored)"
    return f"{route.route:<32} {schema!s:<16} {owners}{stored}"


@app.command("ls")
@on_mesh
def ls(call: Invocation) -> None:
    """List routes.

    Declared routes are included even if their owners are offline. Exits with 1 if a node does not respond.

    Example: meshfold route ls
    """
    catalog = call.run(whole_catalog)
    call.emit(catalog, lambda _: [*map(_catalog_line, catalog.routes), *no_response_lines(catalog.silent)])
    raise typer.Exit(exit_code(catalog.silent))


@app.command()
@on_mesh
def show(call: Invocation, route: RouteText) -> None:
    """Show the address, declaration, owner and readers of a route.

    For a durable route, the output also includes its retention and stored size. Exits with 1 if a node does
    not respond.

    Example: meshfold route show edge/host/cpu
    """
    Address.parse(route)
    described, shown = call.run(lambda node: _show(node, route))
    call.emit(
        msgspec.to_builtins(described) | msgspec.to_builtins(shown), lambda _: _route_lines(described, shown)
    )
    raise typer.Exit(exit_code(shown.silent))


@app.command("retention")
@on_mesh
def set_retention(
    call: Invocation,
    route: RouteText,
    age: Annotated[
        str | None, typer.Option("--for", description="maximum age of events, such as 2d, or `forever`")
    ] = None,
    size: Annotated[
        str | None, typer.Option("--bytes", description="maximum total size, such as 64MiB, or `unlimited`")
    ] = None,
    events: Annotated[
        int | None, typer.Option("--events", ge=0, description="maximum number of events; 0 means no limit")
    ] = None,
    unpin: Annotated[
        bool, typer.Option("--unpin", description="allow `share` to extend the retention again")
    ] = False,
    yes: Yes = False,
) -> None:
    """Set the retention of a durable route.

    The new retention is pinned, so that `share` cannot change it. Limits that you omit keep their values.
    This command is the only way to shorten a retention.

    Example: meshfold route retention edge/line/counts --for 2d --yes
    """
    address = Address.parse(route).text
    limits: dict[str, float | None] = {}
    if age is not None:
        limits["age_s"] = None if age == "forever" else parse_duration(age, "--for", most_s=RETENTION_S_MAX)
    if size is not None:
        limits["size_bytes"] = SIZE_BYTES_MAX if size == "unlimited" else parse_size(size)
    if events is not None:
        limits["events"] = events or None
    if unpin == bool(limits):
        raise ConfigError(
            "either a retention limit or --unpin is required, but not both",
            fix="pass --for, --bytes or --events, or only --unpin",
            item=route,
        )

    async def change(node: Node) -> Retention:
        state = (await node.admin.query(DURABLE_STATE, RouteStateQuery(address))).state
        if state is None:
            raise WiringError(f"{route} is not a durable route", item=route)
        try:
            retention = msgspec.convert(msgspec.structs.asdict(state.retention) | limits, WantedRetention)
        except msgspec.ValidationError as error:
            raise ConfigError(f"the retention is not valid: {error}", item=route) from None
        is_shorter = msgspec.structs.astuple(retention.longest(state.retention)) != msgspec.structs.astuple(
            retention
        )
        if is_shorter:
            confirm(f"this can remove stored events of {route}", yes=yes)
        return await node.admin.query(DURABLE_RETENTION, SetRetention(address, None if unpin else retention))

    call.emit(call.run(change), lambda retention: [f"{route} is kept {retention.text}"])


@app.command()
@on_mesh
def purge(call: Invocation, route: RouteText, yes: Yes = False) -> None:
    """Delete the declaration and all stored events of a route.

    This frees the route's space in the store. Stop its producers first. Consumers keep what they have already
    read, such as the jobs of a queue, which `queue purge` removes. Their results stay until a rewind, which
    does not treat the events as lost. To remove a customer with all results, use `route erase`.

    Example: meshfold route purge edge/line/counts --yes
    """
    Address.parse(route)
    confirm(f"this removes the declaration and every stored event of {route}", yes=yes)
    call.emit(
        call.run(lambda node: node.admin.query(DURABLE_PURGE, PurgeRequest(route))),
        lambda purged: [
            f"removed about {purged.events} events of {purged.route}",
            "a queue keeps the jobs that it has already read: see `meshfold queue purge`",
        ],
    )


@app.command("accept-loss")
@on_mesh
def accept_loss(call: Invocation, route: RouteText = "", yes: Yes = False) -> None:
    """Stop reporting the events of a route that the store has lost.

    This deletes nothing. It also accepts the gaps of the running consumers that read or write the route,
    which may have placeholders. Without a route, the losses of all routes are accepted. Results that lack
    these events stay tainted STATE_PARTIAL.

    Example: meshfold route accept-loss edge/line/counts --yes
    """
    if route:
        Address.parse(route)
    confirm(f"the lost events of {route or 'all routes'} will no longer be reported", yes=yes)
    notes: list[str] = []

    async def run(node: Node) -> PurgeResponse:
        accepted = await node.admin.query(DURABLE_PURGE, PurgeRequest(route, lost=True))
        if consumers := await accept_gaps(node, route=route):
            notes.append(f"accepted the gaps of {', '.join(consumers)}")
        return accepted

    call.emit(
        call.run(run), lambda lost: [f"accepted the loss of {lost.events} events of {lost.route}", *notes]
    )


@app.command()
@on_mesh
def latest(call: Invocation, route: RouteText, device: DeviceFilter = None, key: KeyFilter = None) -> None:
    """Print the latest event of a route.

    The command prints a single event, even if the route has many keys. It chooses among them by event
    time. For a value larger than 64 KiB, it prints only the size.

    The event of a durable route comes from the store, as for `Node.latest`. Exits with 1 if there is no
    event, or if the route is live and its owner may be one of the nodes that did not respond.

    Example: meshfold route latest edge/host/memory --json
    """
    Address.parse(route)

    async def operation(node: Node) -> tuple[QueriedEvent | None, tuple[str, ...], bool]:
        # Only the last step contacts the devices, which may be on metered connections.
        stored = await _stored_event(node, route, device, key)
        if isinstance(stored, QueriedEvent):
            return stored, (), True
        described, silent = await describe_route(node, route)
        event = await _event_in_memory(node, described, device, key)
        if event is not None and stored is None and described.storage not in (None, "live"):
            # A producer does not hear that its readings are erased.
            cause = await node.diagnostics.inspector.causes_at_this_site(event.id, 0)
            event = None if isinstance(cause, RemovedCause) else event
        if event is None and stored is not None and described.storage != "live":
            raise stored
        if described.owners or not silent:
            return event, (), True
        return event, silent, described.storage not in (None, "live")

    event, silent, is_complete = call.run(operation)
    nothing = "no event is retained or stored" if is_complete else "the nodes that responded have no event"
    call.emit(event, lambda _: [_line(event) + _age(event) if event else nothing, *no_response_lines(silent)])
    raise typer.Exit(exit_code(() if is_complete else silent, holds=event is not None))


def _age(event: QueriedEvent) -> str:
    """Format the age by event time, because `ingest_time` may be when this command read the event."""
    return f"  ({round((time.time_ns() - event.time) / 1e9)} s old)"


def _line(event: QueriedEvent, window: str = "") -> str:
    parts = {"device": event.device, "key": event.key}
    key = "".join(f"  {name} {json.dumps(part)}" for name, part in parts.items() if part is not None)
    value = json.dumps(event.value)
    if event.omitted_bytes is not None:
        value = f"({event.omitted_bytes} bytes; `meshfold route watch` prints whole values)"
    return f"{event.route} #{event.seq} {value}{key}{window}" + (
        "  (provisional)" if event.provisional else ""
    )


def _window(event: Event[Any]) -> str:
    if event.window_end is None:
        return ""
    start = "up" if event.window_start is None else time_text(event.window_start)
    return f"  window {start} to {time_text(event.window_end)}"


async def _watched(
    node: Node, text: str, device: str | None, key: str | None, *, provisional: bool
) -> AsyncGenerator[Event[Any]]:
    """Yield the latest events of a route, and then each new one."""
    route, options = await find_route(node, text)
    stream = node.bridge.graph.stream(route, provisional=provisional)
    bridge = node.bridge.read(route, **options)
    if options:
        await bridge.ready(LOAD_S)
    stored: dict[FullKey, Event[Any]] = {}
    if route.has_history:
        # The event that was stored last need not be the latest value of its key.
        list(stream.blocking(timeout=0))
        stored = {event.full_key: event for event in await latest_stored(node, route, device, key)}
    for event in stored.values():
        if provisional or not event.provisional:
            yield event
    async for event in stream:
        first = stored.get(event.full_key)
        is_repeated = (
            first is not None
            and first.incarnation == event.incarnation
            and first.producer == event.producer
            and event.seq <= first.seq
        )
        if is_selected(event, device, key) and not is_repeated:
            yield event


@app.command()
@on_mesh
def watch(
    call: Invocation,
    route: RouteText,
    count: Annotated[
        int, typer.Option(description="stop after this number of events; 0 means never", ge=0)
    ] = 0,
    device: DeviceFilter = None,
    key: KeyFilter = None,
    provisional: Annotated[
        bool, typer.Option("--provisional", description="also print the provisional results of windows")
    ] = False,
) -> None:
    """Print the events of a route as they arrive, one per line.

    Example: meshfold route watch edge/host/cpu --count 5
    """
    Address.parse(route)

    async def operation(node: Node) -> None:
        seen = 0
        async with contextlib.aclosing(_watched(node, route, device, key, provisional=provisional)) as events:
            async for event in events:
                document = event_document(event)
                if call.as_json:
                    sys.stdout.write(json.dumps(document | bounds_of(event)) + "\n")
                else:
                    sys.stdout.write(_line(QueriedEvent(**document), _window(event)) + "\n")
                sys.stdout.flush()
                seen += 1
                if seen == count:
                    return

    call.run(operation)


# A negative number is not an option.
@app.command(context_settings={"ignore_unknown_options": True})
@on_mesh
def publish(
    call: Invocation,
    route: RouteText,
    value: Annotated[
        str, typer.Argument(description="JSON value, or - to read one value per line from stdin")
    ],
    schema: Annotated[
        str | None,
        typer.Option(
            "--schema",
            description=f"schema of a new route: {', '.join(SCHEMAS)}; default: inferred from the"
            " first value",
        ),
    ] = None,
    key: Annotated[
        str | None, typer.Option("--key", description="key for all values, such as the tag of a setpoint")
    ] = None,
    event_time: Annotated[
        str | None,
        typer.Option(
            "--time",
            description="event time of all values, such as 2026-03-02T08:00+01:00, a date in UTC, or 2h for"
            " two hours ago; default: now",
        ),
    ] = None,
) -> None:
    """Publish values to a route that you own, or send write requests to the owner of a request route.

    Lines from stdin are published as they arrive. An invalid line stops the command, and the error gives its
    number. On a durable route, an event's id is printed when the broker has stored it.

    A route without a declaration is declared as a live route. The command fails if a durable consumer reads a
    route that is not stored, or if --schema conflicts with the declaration.

    Exits with 1 if a device rejects a request or does not respond in time.

    Example: meshfold route publish operator/notes/line '"all well"'
    """
    address = Address.parse(route)
    if schema is not None and schema not in SCHEMAS:
        raise ConfigError(
            f"unknown schema type {schema!r}", fix=f"use one of {', '.join(SCHEMAS)}", item="--schema"
        )
    if value != "-":
        parse_json(value, "the value")
    time_ns = None if event_time is None else instant_ns(bound_ns(event_time, "--time"), "--time")

    async def operation(node: Node) -> _Published:
        rows: list[dict[str, str]] = []
        r: Route[Any] | None = None
        checked_at = 0.0
        async with contextlib.AsyncExitStack() as stack:
            async for where, text in _texts(value):
                item = parse_json(text, where)
                if r is None:
                    r = await _outgoing(node, route, schema, item)
                    if r.addr.variant != "request" and not r.has_history:
                        stack.push_async_callback((await node.bridge.share(r).ready()).close)
                    checked_at = time.monotonic()
                elif r.addr.plane == "read" and not r.is_durable and time.monotonic() > checked_at + CHECK_S:
                    await _require_still_live(node, r)
                    checked_at = time.monotonic()
                try:
                    rows.append(await _put(node, r, item, key, time_ns))
                except EncodeError as error:
                    raise EncodeError(f"{where}: {error.what}", fix=error.fix, route=address.short) from None
                if not call.as_json:
                    sys.stdout.write(" ".join(rows[-1].values()) + "\n")
                    sys.stdout.flush()
        writes = rows if (address if r is None else r.addr).variant == "request" else None
        return _Published(address.short, [row["event"] for row in rows], writes)

    published = call.run(operation, publishing=True)
    call.emit(published, lambda _: [])
    applied = all(row["state"] in ("acknowledged", "reported") for row in published.writes or ())
    raise typer.Exit(exit_code((), holds=applied))


async def _require_still_live(node: Node, r: Route[Any]) -> None:
    """Raise `WiringError` if a durable consumer would now miss the events of a live route."""
    try:
        async with asyncio.timeout(CHECK_S):
            lookup = await look_up(node, r.addr)
    except TimeoutError, NoQuorum, NotLeader, TransportTimeout:
        # A live route does not need the voters.
        return
    lookup.require_no_waiting_consumer(r.text)
    if lookup.declared is not None and (lookup.declared.storage, lookup.declared.secrecy) != (
        "live",
        r.secrecy,
    ):
        raise WiringError(
            f"the declaration of {r.text} has changed", fix="run this command again", item=r.text
        )


async def _put(node: Node, r: Route[Any], item: Any, key: str | None, time_ns: int | None) -> dict[str, str]:
    """Publish `item`, or send it to the owner of a request route. Return what the command prints about it."""
    from meshfold_connectors.api.json_calls import raising_call_failed
    from meshfold_connectors.api.values import from_json

    item = from_json(r.schema, item)
    if r.has_history:
        return {
            "event": (await node.bridge.append(r, [(item, {"key": key, "time": time_ns})], is_origin=False))[
                0
            ].id
        }
    if r.latest:
        return {"event": (await node.publish(r, item, key=key, time=time_ns, until="broker")).id}
    if r.addr.variant != "request":
        return {"event": (await node.bridge.graph.apublish(r, item, key=key, time=time_ns)).id}
    if time_ns is not None:
        raise ConfigError("a write request has no event time", fix="remove --time", item="--time")
    with raising_call_failed():
        response = await node.request(r, item, key=key)
    row = {"event": response.write, "state": response.state, "owner": response.owner}
    return row | ({"value": json.dumps(response.value, default=str)} if response.value is not None else {})


async def _texts(value: str) -> AsyncIterator[tuple[str, str]]:
    """Yield the value, or each non-blank line of stdin, with its position for error messages."""
    if value != "-":
        yield "the value", value
        return
    number = 0
    while line := await asyncio.to_thread(sys.stdin.readline, LINE_CHARS_MAX):
        number += 1
        if not line.endswith("\n") and len(line) >= LINE_CHARS_MAX:
            raise ConfigError(
                f"line {number} is longer than {LINE_CHARS_MAX} characters", item=f"line {number}"
            )
        if line.strip():
            yield f"line {number}", line


def parse_json(text: str, where: str) -> Any:
    """Parse a JSON argument. Raises `ConfigError` if it is invalid."""

    def constant(name: str) -> Any:
        raise ValueError(f"{name} is not a JSON number")

    try:
        return json.loads(text, parse_constant=constant)
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            f"{where} is not JSON: {error}", fix="put strings in double quotes: '\"hello\"'", item=where
        ) from None


def _requests_of(address: Address) -> Address:
    return dataclasses.replace(address, plane="write", variant="request")


async def _outgoing(node: Node, text: str, schema: str | None, first: Any) -> Route[Any]:
    """Return the route as it is declared, or the requests of a binding with this short address.

    A new route is declared with the given schema, or that of the first value.
    """
    from meshfold_actors.files.document import schema_from

    address = Address.parse(text)
    if address.variant == "request":
        return (await require_declaration(node, address)).route()
    denied: GrantDenied | None = None
    try:
        lookup = await look_up(node, address)
    except GrantDenied as error:
        # The permission to request a value does not include the route with the same name.
        lookup = FoundDeclaration(None)
        denied = error
    if "/" in text and (
        lookup.declared is None or lookup.declared.schema.get("name") == DeviceState.__name__
    ):
        with contextlib.suppress(GrantDenied):
            if requests := (await look_up(node, _requests_of(address))).declared:
                return requests.route()
    if denied is not None:
        raise denied
    lookup.require_no_waiting_consumer(address.short)
    if (declared := lookup.declared) is None:
        new: Route[Any] = Route(address, Schema.of(SCHEMAS[schema] if schema else type(first)))
        node.diagnostics.inspector.require(Action.OWN, new)
        request = DeclareLive.of([(new, True)])
        for reason in (await ask_voters(node, DECLARE_LIVE, request)).reasons.values():
            raise WiringError(reason, item=address.short)
        sys.stderr.write(f"{address.short} had no declaration, and is now a live route\n")
        declared = await require_declaration(node, address)
    route = declared.route(schema_from)
    if schema and route.schema.kind != Schema.of(SCHEMAS[schema]).kind:
        raise SchemaMismatch(
            f"{declared.declared_by} has declared {address.short} with the schema {route.schema.name}",
            fix="omit --schema, or remove the declaration with `meshfold route purge`",
            route=address.short,
        )
    return route
