"""The handlers for the commands of the query plane.

The rows of a response are sorted by key, so that the next page can resume after the last key. A response
contains only what the reader may see: a route without META_READ does not exist for that reader.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec

from meshfold_core.errors import MeshfoldError, PayloadGone, WiringError
from meshfold_core.flow.connections import connections
from meshfold_core.flow.credit import credit_of_graph
from meshfold_core.flow.mailbox import installed_mailboxes
from meshfold_core.kernel.taint_bounds import taint_bound
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event, queried_event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.query import commands as ask
from meshfold_core.query import rows as say
from meshfold_core.query.validation import wiring_problems
from meshfold_native import edges, find_event, operators, producers, published, room_for, route_of
from meshfold_native import kept as native_kept

if TYPE_CHECKING:
    from meshfold_core.access.authorizer import Authorizer
    from meshfold_core.features import Features
    from meshfold_core.flow.credit import CreditInfo
    from meshfold_core.kernel.kernel import Kernel

__all__ = ("HANDLERS", "page", "respond", "visible")

#: Maximum size of a page in bytes. A larger row gets its own page.
PAGE_BYTES_MAX: Final = 256 * 1024
#: Maximum number of causes in one trace.
TRACE_EVENTS_MAX: Final = 10_000

Keyed: TypeAlias = Iterator[tuple[str, say.Row]]
Handler: TypeAlias = "Callable[[Features, Authorizer, Any], Keyed]"


def page(keyed: Iterable[tuple[str, say.Row]], request: ask.Request) -> say.QueryResponse:
    """Return one page of rows that are sorted by key."""
    rows: list[say.Row] = []
    size = 0
    last = ""
    for key, row in keyed:
        if request.after and key <= request.after:
            continue
        cost = len(msgspec.json.encode(row))
        if rows and (len(rows) >= request.limit or size + cost > PAGE_BYTES_MAX):
            return say.QueryResponse(rows, last)
        rows.append(row)
        size = size + cost
        last = key
    return say.QueryResponse(rows)


def _number(value: int) -> str:
    return f"{value:020d}"


def visible(graph: Kernel, authorizer: Authorizer, text: str, action: Action) -> Route[Any]:
    """Return a route of the graph on which the reader may take an action.

    :raises WiringError: if the graph does not have the route, or the reader may not see it
    :raises GrantDenied: if the reader may see the route but not take the action
    """
    address = Address.parse(text)
    known = route_of(graph, address.tag)
    if known is None or not authorizer.sees(Action.META_READ, address):
        raise WiringError(
            f"no route {address.short} in this graph",
            fix="list the routes with the query `catalog`",
            item=address.short,
        )
    authorizer.require(action, known)
    return known


def _route_rows(features: Features, routes: Iterable[Route[Any]]) -> Iterator[say.RouteRow]:
    readers = Counter(edge.route.address for edge in edges(features.kernel))
    sinks = Counter(target.address for _, _, target in _writes(features))
    for r in routes:
        kept = native_kept(features.kernel, r)
        yield say.RouteRow(
            route=r.text,
            address=r.address,
            schema=r.schema.descriptor(),
            schema_id=r.schema.id.hex(),
            secrecy=r.secrecy,
            published=published(features.kernel, r),
            retained=len(kept),
            latest=kept[-1].id if kept else None,
            readers=readers[r.address],
            writers=sinks[r.address],
        )


def _writes(features: Features) -> Iterator[tuple[str, str, Route[Any]]]:
    """Yield (name, kind, route) for every operator, connection,
    mailbox and control loop that writes a route.
    """
    for info in operators(features.kernel):
        if info.sink is not None:
            yield info.name, info.label, info.sink
        for output in info.sides:
            yield f"{info.name} ({output.name})", info.label, output.route
    for made in connections(features.kernel).values():
        yield f"{made.source.text} -> {made.sink.text}", "connect", made.sink
    for name, (_, mailbox) in sorted(installed_mailboxes(features.kernel).items()):
        for target in mailbox.sinks.values():
            yield name, "mailbox", target
    for loop in features.writes.loops():
        for target in loop.writes:
            yield loop.name, "control loop", target


def catalog(features: Features, authorizer: Authorizer, q: ask.Catalog) -> Keyed:
    """Yield the routes by address."""
    wanted = (r for r in features.kernel.routes() if r.address.startswith(q.prefix))
    for row in _route_rows(features, (r for r in wanted if authorizer.sees(Action.META_READ, r.addr))):
        yield row.address, row


def describe(features: Features, authorizer: Authorizer, q: ask.Describe) -> Keyed:
    """Yield the route, its readers, its writers and its taints."""
    r = visible(features.kernel, authorizer, q.route, Action.META_READ)
    yield "0", next(_route_rows(features, [r]))
    parts: list[Handler] = [buffer_stats, writers, taints]
    for place, part in enumerate(parts, 1):
        yield from ((f"{place} {key}", row) for key, row in part(features, authorizer, q))


def topology(features: Features, authorizer: Authorizer, q: ask.Topology) -> Keyed:
    """Yield routes, operators, readers and connections. Omit everything that touches a hidden route."""
    seen = {r.address for r in features.kernel.routes() if authorizer.sees(Action.META_READ, r.addr)}
    yield from ((f"0 {address}", row) for address, row in catalog(features, authorizer, ask.Catalog()))
    infos = operators(features.kernel)
    shown = [info for info in infos if all(r.address in seen for r in _touched(info))]
    for info in shown:
        yield f"1 {_number(info.id)}", _operator_row(info)
    for info in shown:
        for place, entry in enumerate(info.inputs):
            link = say.LinkRow(f"route:{entry.route.text}", f"operator:{info.id}", info.label)
            yield f"2 {_number(info.id)} in {place:06d}", link
        outputs = [info.sink] if info.sink is not None else []
        for place, r in enumerate([*outputs, *(output.route for output in info.sides)]):
            link = say.LinkRow(f"operator:{info.id}", f"route:{r.text}", info.label)
            yield f"2 {_number(info.id)} out {place:06d}", link
    for place, made in enumerate(connections(features.kernel).values()):
        if made.source.address in seen and made.sink.address in seen:
            link = say.LinkRow(f"route:{made.source.text}", f"route:{made.sink.text}", "connect")
            yield f"3 {place:06d}", link
    free = [edge for edge in edges(features.kernel) if edge.operator is None and edge.kind != "connect"]
    for place, edge in enumerate(free):
        if edge.route.address in seen:
            kind = "mailbox" if edge.kind == "mailbox" else "reader"
            yield f"4 {place:06d}", say.LinkRow(f"route:{edge.route.text}", f"{kind}:{edge.name}", edge.kind)
    for place, (start, end, label) in enumerate(_parts_links(features, seen)):
        yield f"5 {place:06d}", say.LinkRow(start, end, label)


def _parts_links(features: Features, seen: set[str]) -> Iterator[tuple[str, str, str]]:
    """Yield the connections of mailboxes and control loops."""
    for name, (_, mailbox) in sorted(installed_mailboxes(features.kernel).items()):
        if mailbox.ingress.address in seen:
            for r in mailbox.sinks.values():
                if r.address in seen:
                    yield f"mailbox:{name}", f"route:{r.text}", "mailbox"
    for loop in features.writes.loops():
        if all(r.address in seen for r in (*loop.reads, *loop.writes)):
            yield from ((f"route:{r.text}", f"loop:{loop.name}", "control loop") for r in loop.reads)
            yield from ((f"loop:{loop.name}", f"route:{r.text}", "control loop") for r in loop.writes)


def _touched(info: Any) -> list[Route[Any]]:
    sinks = [info.sink] if info.sink is not None else []
    return [*(entry.route for entry in info.inputs), *sinks, *(output.route for output in info.sides)]


def _operator_row(info: Any) -> say.OperatorRow:
    return say.OperatorRow(
        id=info.id,
        name=info.name,
        label=info.label,
        stages=[
            {
                "kind": stage.kind,
                "with": stage.config,
                "gauges": stage.gauges,
                "received": stage.received,
                "inputs": [entry.route.text for entry in info.inputs if entry.stage == place],
                "outputs": [side.route.text for side in info.sides if side.stage == place],
            }
            for place, stage in enumerate(info.stages)
        ],
        inputs=[entry.route.text for entry in info.inputs],
        sink=info.sink.text if info.sink is not None else None,
        emitted=info.emitted,
        failed=info.failed,
        dropped=info.dropped,
    )


def latest(features: Features, authorizer: Authorizer, q: ask.Latest) -> Keyed:
    """Yield the newest event."""
    event = features.kernel.latest(visible(features.kernel, authorizer, q.route, Action.PAYLOAD_OPEN))
    if event is not None and authorizer.opens(event):
        yield "0", say.EventRow(queried_event(event))


def replay(features: Features, authorizer: Authorizer, q: ask.Replay) -> Keyed:
    """Yield the missing ranges, then the retained events."""
    r = visible(features.kernel, authorizer, q.route, Action.PAYLOAD_OPEN)
    authorizer.require(Action.REPLAY_READ, r)
    replayed = features.kernel.replay(r, first_seq=q.first_seq, last_seq=q.last_seq)
    for place, (first, last) in enumerate(replayed.missing):
        yield f"0 {_number(place)}", say.GapRow(r.text, first, last)
    for place, event in enumerate(replayed.events):
        if authorizer.opens(event):
            yield f"1 {_number(place)}", say.EventRow(queried_event(event))


def _find(features: Features, authorizer: Authorizer, event: str, action: Action) -> Event[Any]:
    retained = find_event(features.kernel, *parse_event_id(event))
    if retained is None or not authorizer.sees(Action.META_READ, retained.route.addr):
        raise WiringError(
            f"no event {event} is retained in this graph",
            fix="check the id, or ask the node that published the event",
            item=event,
        )
    authorizer.require(action, retained.route)
    return retained


def trace(features: Features, authorizer: Authorizer, q: ask.Trace) -> Keyed:
    """Yield the causes of an event, breadth first. Each occurs once, so a forged cycle of ids ends."""
    _find(features, authorizer, q.event, Action.META_READ)
    waiting = [(q.event, 0)]
    seen = {q.event}
    number = 0
    while waiting and number < TRACE_EVENTS_MAX:
        identity, depth = waiting.pop(0)
        event = find_event(features.kernel, *parse_event_id(identity))
        if event is None or not authorizer.sees(Action.META_READ, event.route.addr):
            yield _number(number), say.TraceRow(identity, depth, False)
        else:
            row = say.TraceRow(
                identity,
                depth,
                True,
                event.route.text,
                event.operator,
                event.time,
                list(event.taints),
                list(event.parents),
            )
            yield _number(number), row
            for parent in event.parents:
                if parent not in seen:
                    seen.add(parent)
                    waiting.append((parent, depth + 1))
        number += 1


def watermark(features: Features, authorizer: Authorizer, q: ask.Watermark) -> Keyed:
    """Yield the watermark of each stage that uses event time."""
    for info in operators(features.kernel):
        if not all(authorizer.sees(Action.META_READ, r.addr) for r in _touched(info)):
            continue
        for place, stage in enumerate(info.stages):
            if "watermark" in stage.gauges:
                row = say.WatermarkRow(info.name, place, stage.kind, stage.gauges["watermark"])
                yield f"{_number(info.id)} {place:06d}", row


def buffer_stats(features: Features, authorizer: Authorizer, q: ask.BufferStats) -> Keyed:
    """Yield the counters of the edges of one route, or of all visible routes."""
    wanted = (
        visible(features.kernel, authorizer, q.route, Action.META_READ).text if q.route is not None else None
    )
    for place, edge in enumerate(edges(features.kernel)):
        if wanted is not None and edge.route.text != wanted:
            continue
        if wanted is None and not authorizer.sees(Action.META_READ, edge.route.addr):
            continue
        c = edge.counters
        yield (
            _number(place),
            say.EdgeRow(
                edge.route.text,
                edge.name,
                edge.kind,
                c.offered,
                c.delivered,
                dict(c.dropped),
                c.pending,
                c.replayed,
            ),
        )


def credit_stats(features: Features, authorizer: Authorizer, q: ask.CreditStats) -> Keyed:
    """Yield the room of one route or of all visible routes, each followed by the edges that limit it."""
    wanted = (
        [visible(features.kernel, authorizer, q.route, Action.META_READ)]
        if q.route is not None
        else features.kernel.routes()
    )
    windows: dict[str, list[CreditInfo]] = {}
    for info in credit_of_graph(features.kernel):
        windows.setdefault(info.route, []).append(info)
    for r in wanted:
        if not authorizer.sees(Action.META_READ, r.addr):
            continue
        yield f"{r.address} 0", say.CreditRow(r.text, room_for(features.kernel, r))
        for place, info in enumerate(windows.get(r.text, ()), 1):
            metrics = asdict(info)
            metrics["edge"] = metrics.pop("name")
            del metrics["bytes_max"]
            yield f"{r.address} {place:06d}", say.EdgeCreditRow(**metrics)


def shadow(features: Features, authorizer: Authorizer, q: ask.ShadowOf) -> Keyed:
    """Yield the state of one write binding."""
    r = visible(features.kernel, authorizer, q.route, Action.META_READ)
    installed = next((shadow for shadow in features.writes.shadows() if shadow.binding.request == r), None)
    if installed is None:
        raise WiringError(f"{r.text} is not bound here", fix="bind it with graph.writes.bind", item=r.text)
    for part in (installed.binding.desired, installed.binding.reported, installed.binding.effective):
        authorizer.require(Action.PAYLOAD_OPEN, part)
    state = installed.state()

    def document(event: Event[Any] | None) -> dict[str, Any] | None:
        return None if event is None or not authorizer.opens(event) else queried_event(event)

    fields = {name: getattr(state, name) for name in say.ShadowRow.__struct_fields__ if name != "route"}
    fields |= {name: document(fields[name]) for name in ("desired", "reported", "effective", "ack")}
    yield "0", msgspec.convert(fields | {"route": r.text}, say.ShadowRow)


def writers(features: Features, authorizer: Authorizer, q: ask.Writers) -> Keyed:
    """Yield the past and present writers of a route."""
    r = visible(features.kernel, authorizer, q.route, Action.META_READ)
    writing = [(name, kind) for name, kind, target in _writes(features) if target.address == r.address]
    if published(features.kernel, r):
        yield "0", say.WriterRow(r.text, features.kernel.name, "publish", published(features.kernel, r))
    for place, (name, kind) in enumerate(writing):
        yield f"1 {place:06d}", say.WriterRow(r.text, name, kind, published(features.kernel, r))
    for remote in producers(features.kernel, r):
        producer = remote.producer.hex()
        incarnation = remote.incarnation.hex()
        yield f"2 {producer}{incarnation}", say.WriterRow(r.text, producer, "remote", remote.last)


def taints(features: Features, authorizer: Authorizer, q: ask.Taints) -> Keyed:
    """Yield the taint bound of the route, then each taint of its retained events."""
    r = visible(features.kernel, authorizer, q.route, Action.META_READ)
    bound = taint_bound(features.kernel, r)
    declared = None if bound.declared is None else sorted(map(str, bound.declared))
    yield "0", say.BoundRow(r.text, declared, sorted(map(str, bound.seen)))
    by_taint: dict[str, list[str]] = {}
    for event in native_kept(features.kernel, r):
        for taint in event.taints:
            by_taint.setdefault(taint, []).append(event.id)
    for taint, events in sorted(by_taint.items()):
        yield f"1 {taint}", say.TaintRow(r.text, taint, events[0], len(events))


def validate(features: Features, authorizer: Authorizer, q: ask.Validate) -> Keyed:
    """Yield problems of the wiring, failing observers and operators, and queues that lose events."""
    authorizer.require_any(Action.VALIDATE)
    for place, problem in enumerate(wiring_problems(features)):
        yield f" {_number(place)}", say.ProblemRow("wiring", problem.route, f"{problem.what}; {problem.fix}")
    for place, edge in enumerate(edges(features.kernel)):
        lost = {reason: count for reason, count in edge.counters.dropped.items() if count}
        if edge.counters.unexplained:
            detail = f"{edge.counters.unexplained} events are unexplained"
            yield (
                f"0 {_number(place)}",
                say.ProblemRow("accounting", f"{edge.route.text} {edge.name}", detail),
            )
        if lost:
            detail = ", ".join(f"{count} {reason}" for reason, count in lost.items())
            yield f"1 {_number(place)}", say.ProblemRow("loss", f"{edge.route.text} {edge.name}", detail)
    for info in operators(features.kernel):
        if info.failed:
            yield f"2 {_number(info.id)}", say.ProblemRow("failure", info.name, f"{info.failed} items failed")
    for place, (where, error) in enumerate(features.kernel.failures()[1]):
        yield f"3 {_number(place)}", say.ProblemRow("failure", where, error)


def explain_join(features: Features, authorizer: Authorizer, q: ask.ExplainJoin) -> Keyed:
    """Yield the joins by name. Omit joins with a hidden route."""
    shown = [
        record
        for record in features.joins.all()
        if q.name in (None, record.name)
        and all(authorizer.sees(Action.META_READ, Address.parse(text)) for text in record.routes)
    ]
    if q.name is not None and not shown:
        raise WiringError(
            f"no join {q.name[:60]!r} in this graph",
            fix="plan it with graph.shapes.plan_join",
            item="join",
        )
    for record in shown:
        metrics = asdict(record.explain(features.kernel)) | {"runs": bool(record.operators)}
        yield record.name, msgspec.convert(metrics, say.JoinRow)


def open_payload(features: Features, authorizer: Authorizer, q: ask.OpenPayload) -> Keyed:
    """Yield the payload of an event."""
    event = _find(features, authorizer, q.event, Action.PAYLOAD_OPEN)
    if not authorizer.opens(event):
        raise WiringError(
            f"event {q.event} is older than your grant allows",
            fix="ask the owner of the route for a grant that includes older events",
            item=q.event,
        )
    if event.payload is None:
        raise PayloadGone(
            f"the payload of event {q.event} is not in this graph",
            fix="ask the node that published the event",
            event=q.event,
            route=event.route.text,
        )
    yield "0", say.PayloadRow(q.event, event.payload)


def audit(features: Features, authorizer: Authorizer, q: ask.Audit) -> Keyed:
    """Yield the audit entries about routes for which the reader has DEBUG_READ."""
    authorizer.require_any(Action.DEBUG_READ)
    for entry in features.access.entries(q.since):
        if entry.address is None or authorizer.sees(Action.DEBUG_READ, entry.address):
            yield _number(entry.number), say.AuditRow.of(entry)


HANDLERS: Final[dict[type[Any], Handler]] = {
    ask.Catalog: catalog,
    ask.Describe: describe,
    ask.Topology: topology,
    ask.Latest: latest,
    ask.Replay: replay,
    ask.Trace: trace,
    ask.Watermark: watermark,
    ask.BufferStats: buffer_stats,
    ask.CreditStats: credit_stats,
    ask.ShadowOf: shadow,
    ask.Subscribers: buffer_stats,
    ask.Writers: writers,
    ask.Taints: taints,
    ask.Validate: validate,
    ask.ExplainJoin: explain_join,
    ask.OpenPayload: open_payload,
    ask.Audit: audit,
}


def respond(features: Features, authorizer: Authorizer, request: ask.Request) -> say.QueryResponse:
    """Return one page. A `MeshfoldError` becomes a response with its code and message."""
    try:
        request.checked()
        return page(HANDLERS[type(request.command)](features, authorizer, request.command), request)
    except MeshfoldError as error:
        return say.QueryResponse(error=error.code, message=str(error))
