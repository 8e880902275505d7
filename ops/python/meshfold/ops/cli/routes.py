"""`meshfold route`: list and show routes, read and publish events, as far as the grants allow."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import time
from collections.abc import AsyncIterator
from itertools import groupby
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from meshfold.core import Action, Address, Route, Schema, event_document
from meshfold.core.concurrency.tasks import all_of
from meshfold.core.errors import ConfigError, EncodeError, MeshfoldError
from meshfold.mesh.protocol.flow_totals import backlog_text, backlogs_of, behind_text, reader_of, totals_of
from meshfold.mesh.protocol.store import DURABLE_PURGE, DURABLE_STATE, AskState, Purge, RouteState
from meshfold.ops.cli.ask_all import ask_everyone, exit_code, not_found, unanswered
from meshfold.ops.cli.options import Call, on_mesh

if TYPE_CHECKING:
    from meshfold.mesh import Node

__all__ = ("LOAD_S", "app", "find_route")

#: Schemas of a new route made by `route publish`. JSON has no bytes.
SCHEMAS: dict[str, type] = {"float": float, "int": int, "bool": bool, "str": str, "json": dict}
#: What `route show` adds to a line.
NOTES = {
    "published": " (since its node started; for a task, on all nodes that have run it)",
    "live": " (whether a plain `node.read` gets its events)",
    "stored": " (of all runs; an outage can add repeats, which readers skip)",
}
ASK_S = 3.0
#: A stored history up to this size is searched for the latest values. Of a larger one, only the end is read.
SEARCH_BYTES_MAX = 2 * 1024 * 1024
#: Seconds to wait for stored values.
LOAD_S = 30.0
LINE_CHARS_MAX = 1024 * 1024
RouteText = Annotated[str, typer.Argument(help="owner/family/stream, or all six tokens")]
app = typer.Typer(no_args_is_help=True, help="Routes: list, show, read, write.")


async def _catalog(node: Any) -> dict[str, Any]:
    """Return `routes`, and `silent`, the nodes that did not answer.

    A route has its `owners`, with the events that each has published, its `readers`, and the nodes that have it but keep it `local`.
    Its other fields are those of the busiest owner.
    """
    everyone = await ask_everyone(node, "catalog")
    rows = [row | {"node": name} for name, answer in everyone.answers.items() for row in answer["routes"]]
    rows.sort(key=lambda row: (row["address"], row["direction"] == "share", row["published"]))
    routes: list[dict[str, Any]] = []
    for _, group in groupby(rows, lambda row: row["address"]):
        same = list(group)
        owners = {row["node"]: row["published"] for row in same if row["direction"] == "share"}
        readers = sorted(row["node"] for row in same if row["direction"] == "read")
        local = sorted(row["node"] for row in same if row["direction"] == "local")
        routes.append(same[-1] | {"owners": owners, "readers": readers} | ({"local": local} if local else {}))
    return {"routes": routes, "silent": list(everyone.silent)}


async def _find(node: Any, text: str) -> dict[str, Any]:
    """A route as its owner describes it. A durable route is also found while the owner is offline."""
    address = Address.parse(text)
    catalog = await _catalog(node)
    for row in catalog["routes"]:
        if row["address"] == address.text:
            return dict(row) | {"silent": catalog["silent"]}
    if not (state := await _stored(node, text)):
        raise not_found(f"route {text}", catalog["silent"], "`meshfold route ls` lists them")
    return {
        "route": address.short,
        "address": address.text,
        "schema": state.schema,
        "secrecy": state.secrecy,
        "node": None,
        "owners": {},
        "silent": catalog["silent"],
    }


async def _stored(node: Node, text: str) -> RouteState | None:
    """What the voters know of a durable route; None for another route, or if they do not say."""
    try:
        async with asyncio.timeout(2 * ASK_S):
            return (await node.query(DURABLE_STATE, AskState(text), timeout=ASK_S)).state
    except (MeshfoldError, TimeoutError):
        return None


async def _describe(node: Any, text: str) -> dict[str, Any]:
    """A route and its store."""
    row = await _find(node, text)
    if row.get("direction") == "read":
        # Only a reader has described it.
        row = {key: row[key] for key in row if key not in ("direction", "live", "published")} | {"node": None}
    if not (state := await _stored(node, text)):
        return row
    stored = {"events": state.events, "size_bytes": state.size_bytes}
    return row | {"contract": state.contract, "keep": msgspec.to_builtins(state.retention), "stored": stored}


async def _with_readers(node: Any, text: str) -> dict[str, Any]:
    found = await _describe(node, text)
    everyone = await ask_everyone(node, "flow", only=found["route"])
    rows: dict[str, list[dict[str, Any]]] = {}
    local: dict[str, list[dict[str, Any]]] = {}
    for name, answer in everyone.answers.items():
        for by_reader, own in ((rows, answer["routes"]), (local, answer.get("local", ()))):
            for row in own:
                if row["route"] == found["route"]:
                    by_reader.setdefault(reader_of(name, row), []).append(row)
    readers = {name: totals_of(own, local.get(name, ())) for name, own in rows.items()}
    outboxes = [row for row in backlogs_of(everyone.answers) if row["route"] == found["route"]]
    return found | {"readers": readers, "outboxes": outboxes, "silent": list(everyone.silent)}


def _route_lines(found: dict[str, Any]) -> list[str]:
    readers = [
        f"reader {name}: {one['rate_hz']:.1f}/s, {one['pending']} waiting, {one['lost']} lost"
        + (" + an unknown tail (a producer has ended or is silent)" if one["unknown_tail"] else "")
        + (f", reads the store {behind_text(one)}" if behind_text(one) else "")
        for name, one in found["readers"].items()
    ]
    return [
        *(
            f"{key}: {json.dumps(value)}{NOTES.get(key, '')}"
            for key, value in found.items()
            if key not in ("readers", "outboxes", "silent")
        ),
        *(readers or ["no reader reports events"]),
        *map(backlog_text, found["outboxes"]),
        *unanswered(found["silent"]),
    ]


async def find_route(node: Any, text: str) -> tuple[Route[Any], dict[str, Any]]:
    """Return a route with the schema that its owner names, and the options of `Node.read` that give its current values."""
    row = await _find(node, text)
    is_live = row["owners"] and row["published"] and row.get("live", True)
    state = None if is_live else await _stored(node, text)
    return _route_of(row), _read_options(state) if state else {}


def _route_of(row: dict[str, Any]) -> Route[Any]:
    return Route(Address.parse(row["address"]), Schema.from_descriptor(row["schema"]), row["secrecy"])


def _read_options(state: RouteState) -> dict[str, Any]:
    is_short = state.contract == "latest" or state.size_bytes <= SEARCH_BYTES_MAX
    return {"contract": "latest"} if is_short else {"since": "last"}


async def _latest_events(node: Any, row: dict[str, Any]) -> list[dict[str, Any]]:
    """The latest events at the owners; if they have none, in the store, or else at a node that reads the route."""
    text = row["address"]

    async def ask(*names: str) -> list[dict[str, Any]]:
        answers = await all_of(node.query("latest", node=name, route=text) for name in names)
        return [answer["event"] for answer in answers if answer["event"]]

    if events := await ask(*row["owners"]):
        return events
    try:
        state = (await node.query(DURABLE_STATE, AskState(text), timeout=ASK_S)).state
    except MeshfoldError:
        # Without the voters, nobody can say that there is no event.
        if row["node"] and (events := await ask(row["node"])):
            return events
        raise
    if not state:
        return await ask(row["node"]) if row["node"] else []
    route = _route_of(row)
    node.session.runtime.require(Action.PAYLOAD_OPEN, route)
    await node.read(route, **_read_options(state)).ready(LOAD_S)
    return [event_document(event) for event in node.graph.latest_by_key(route).values()]


def _owners(row: dict[str, Any]) -> str:
    if row["direction"] == "local":
        return f"{', '.join(row['local'])} (not shared)"
    return ", ".join(row["owners"]) or "(no owner answers)"


@app.command("ls")
@on_mesh
def ls(call: Call) -> None:
    """List routes; exit code 1 if a node did not answer.

    Example: meshfold route ls
    """
    catalog = call.run(_catalog)
    call.emit(
        catalog,
        lambda found: [
            *(f"{r['route']:<32} {r['schema']['name']:<16} {_owners(r)}" for r in found["routes"]),
            *unanswered(found["silent"]),
        ],
    )
    raise typer.Exit(exit_code(catalog["silent"]))


@app.command()
@on_mesh
def show(call: Call, route: RouteText) -> None:
    """Show a route's address, schema, owner and readers; of a durable route also its retention and what is stored.

    Exit code 1 if a node did not answer.

    Example: meshfold route show edge/host/cpu
    """
    Address.parse(route)
    found = call.run(lambda node: _with_readers(node, route))
    call.emit(found, _route_lines)
    raise typer.Exit(exit_code(found["silent"]))


@app.command()
@on_mesh
def purge(
    call: Call,
    route: RouteText,
    yes: Annotated[bool, typer.Option("--yes", help="confirm that its events are lost")] = False,
) -> None:
    """Remove all stored events of a durable route, and free its space. Stop its producers first.

    Example: meshfold route purge edge/line/counts --yes
    """
    Address.parse(route)
    if not yes:
        raise ConfigError(
            f"this removes every stored event of {route}", fix="confirm it with --yes", item="--yes"
        )
    call.emit(
        call.run(lambda node: node.query(DURABLE_PURGE, Purge(route))),
        lambda purged: [f"removed about {purged.events} events of {purged.route}"],
    )


@app.command()
@on_mesh
def latest(call: Call, route: RouteText) -> None:
    """The latest event of a route, by its time if several nodes publish. It is one event, also if the route has many keys.

    Exit code 1 if there is none, or if its owner may be among the nodes that did not answer.

    Example: meshfold route latest edge/host/memory --json
    """
    Address.parse(route)

    async def work(node: Any) -> tuple[list[dict[str, Any]], list[str]]:
        row = await _find(node, route)
        return await _latest_events(node, row), [] if row["owners"] else row["silent"]

    events, silent = call.run(work)
    event = max(events, key=lambda event: (event.get("time") or 0, event["seq"]), default=None)
    nothing = "the nodes that answered have no event" if silent else "no event is retained or stored"
    call.emit(event, lambda found: [_line(found) + _age(found) if found else nothing, *unanswered(silent)])
    raise typer.Exit(exit_code(silent, holds=event is not None))


def _age(event: dict[str, Any]) -> str:
    """By the event's own time. Its `ingest_time` may be when this command read it from the store."""
    at_ns = event.get("time")
    if not isinstance(at_ns, int):
        return "  (age unknown)"
    return f"  ({round((time.time_ns() - at_ns) / 1e9)} s old)"


def _line(event: dict[str, Any]) -> str:
    key = "" if event.get("key") is None else f"  key {json.dumps(event['key'])}"
    return f"{event['route']} #{event['seq']} {json.dumps(event['value'])}{key}"


@app.command()
@on_mesh
def watch(
    call: Call,
    route: RouteText,
    count: Annotated[int, typer.Option(help="stop after so many events; 0: never", min=0)] = 0,
) -> None:
    """Print events as they arrive, one a line.

    Example: meshfold route watch edge/host/cpu --count 5
    """
    Address.parse(route)

    async def work(node: Any) -> None:
        r, options = await find_route(node, route)
        stream = node.graph.stream(r)
        bridge = node.read(r, **options)
        if options:
            await bridge.ready(LOAD_S)
        seen = 0
        async for event in stream:
            document = event_document(event)
            sys.stdout.write((json.dumps(document) if call.as_json else _line(document)) + "\n")
            sys.stdout.flush()
            seen += 1
            if seen == count:
                return

    call.run(work)


@app.command()
@on_mesh
def publish(
    call: Call,
    route: RouteText,
    value: Annotated[str, typer.Argument(help="JSON, or - for one value a line from stdin")],
    schema: Annotated[
        str | None,
        typer.Option(
            "--schema", help=f"{', '.join(SCHEMAS)}; default: the route's, or what the first value is"
        ),
    ] = None,
) -> None:
    """Publish values on a route that this login owns, or ask the owner of a request route to write them.

    Lines of stdin go out as they come; an invalid line stops the command, and the error names it. Durable routes are refused.
    Exit code 1 if a device refused a request, or did not answer it in time.

    Example: meshfold route publish operator/notes/line '"all well"'
    """
    address = Address.parse(route)
    if schema is not None and schema not in SCHEMAS:
        raise ConfigError(
            f"unknown schema type {schema!r}", fix=f"one of {', '.join(SCHEMAS)}", item="--schema"
        )
    if value != "-":
        _value(value, "the value")

    async def work(node: Any) -> dict[str, Any]:
        rows: list[dict[str, str]] = []
        r: Route[Any] | None = None
        async with contextlib.AsyncExitStack() as stack:
            async for where, text in _texts(value):
                item = _value(text, where)
                if r is None:
                    r = await _outgoing(node, address, schema, item)
                    if address.variant != "request":
                        stack.push_async_callback((await node.share(r).ready()).close)
                try:
                    rows.append(await _put(node, r, item))
                except EncodeError as error:
                    raise EncodeError(f"{where}: {error.what}", fix=error.fix, route=address.short) from None
                if not call.as_json:
                    sys.stdout.write(" ".join(rows[-1].values()) + "\n")
                    sys.stdout.flush()
        found: dict[str, Any] = {"route": address.short, "events": [row["event"] for row in rows]}
        return found | ({"writes": rows} if address.variant == "request" else {})

    found = call.run(work, publishing=True)
    call.emit(found, lambda _: [])
    applied = all(row["state"] in ("acknowledged", "reported") for row in found.get("writes", ()))
    raise typer.Exit(exit_code((), holds=applied))


async def _put(node: Any, r: Route[Any], item: Any) -> dict[str, str]:
    """Publish `item`, or send it to the owner of a request route. Return what the command prints about it."""
    if r.addr.variant != "request":
        return {"event": (await node.graph.apublish(r, item)).id}
    answer = await node.request(r, item)
    said = {"event": answer.write, "state": answer.state, "owner": answer.owner}
    return said | ({"value": json.dumps(answer.value, default=str)} if answer.value is not None else {})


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


def _value(text: str, where: str) -> Any:
    def constant(name: str) -> Any:
        raise ValueError(f"{name} is not a JSON number")

    try:
        return json.loads(text, parse_constant=constant)
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            f"{where} is not JSON: {error}", fix="quote text: '\"hello\"'", item=where
        ) from None


async def _outgoing(node: Any, address: Address, schema: str | None, first: Any) -> Route[Any]:
    """Return the route from the catalog. A new route gets the given schema, or that of the first value."""
    if address.variant != "request" and await _stored(node, address.text):
        raise ConfigError(
            f"{address.short} is durable, and this command does not store events",
            fix="publish from a program that shares the route with its contract",
            item=address.short,
        )
    catalog = await _catalog(node)
    known = {row["address"]: row for row in catalog["routes"]}.get(address.text)
    if known is not None:
        return _route_of(known)
    return Route(address, Schema.of(SCHEMAS[schema] if schema else type(first)), "sealed")
