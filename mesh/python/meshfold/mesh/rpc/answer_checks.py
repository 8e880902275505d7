"""Checks the answers to queries. Any member may answer anything, so no answer is used before this.

An answer must have the form of its command and must be about its sender. Of routes it may only contain what the grants of the sender
allow. `Requester.ask` checks every answer.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import Annotated, Any, Final, Literal, NotRequired, TypedDict

import msgspec

from meshfold.core import Address
from meshfold.core.errors import FrameRejected, WiringError
from meshfold.core.model.registry import Action
from meshfold.core.query import COMMANDS
from meshfold.security import GrantBook, Identity

__all__ = ("ABOUT_ROUTES", "FORMS", "check_answer", "check_form")

#: Maximum depth of nested causes. `why` itself follows fewer.
CAUSES_DEPTH_MAX: Final = 64
#: Parsed routes that are kept: a live view gets the same ones in every answer.
ADDRESSES_MAX: Final = 8192
_address = lru_cache(ADDRESSES_MAX)(Address.parse)


class _Member(TypedDict):
    name: str
    alive: bool


class _Disk(TypedDict):
    free: int
    total: int


class _Task(TypedDict):
    work: str
    task: str
    counters: dict[str, int]
    gauges: dict[str, int]


class _Machine(TypedDict, total=False):
    host: str
    site: str
    disk: _Disk | None
    delay_ms: int
    server: str
    work: list[_Task]
    campaigns: dict[str, float]
    leads: list[str]
    journals: list[str]
    failures: int


class _Status(_Machine):
    name: str
    id: str
    incarnation: str
    pid: int
    now_ms: int
    groups: list[dict[str, Any]]
    problems: list[str]
    rejected: dict[str, int]
    spans: dict[str, int]


class _RouteRow(TypedDict):
    route: str
    address: str
    schema: dict[str, Any]
    secrecy: str
    direction: Literal["local", "share", "read"]
    published: int
    live: NotRequired[bool]


class _Catalog(TypedDict):
    routes: list[_RouteRow]


_Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e12)]


class _FlowRow(TypedDict):
    route: str
    producer_name: str
    incarnation: str
    ended: bool
    published: int
    offered: int
    delivered: int
    dropped: dict[str, int]
    pending: int
    unexplained: int
    unknown_tail: int
    rate_hz: float
    latency_ms: dict[str, float]
    behind_s: NotRequired[_Seconds]
    silent: NotRequired[bool]
    refetched: NotRequired[int]


class _LocalRow(TypedDict):
    route: str
    kind: str
    offered: int
    delivered: int
    dropped: dict[str, int]
    depth: int
    waiting: NotRequired[int]


class _Traffic(TypedDict):
    routes: int
    rate_hz: float
    pending: int
    behind_s: NotRequired[_Seconds]


class _Totals(_Traffic):
    lost: int
    unknown_tail: NotRequired[int]
    unexplained: int
    producers: dict[str, _Traffic]


class _Summed(TypedDict, total=False):
    totals: _Totals
    shared: int


class _Backlog(TypedDict):
    route: str
    batches: int


class _Flow(_Summed):
    routes: list[_FlowRow]
    outboxes: NotRequired[list[_Backlog]]
    local: NotRequired[list[_LocalRow]]


class _Event(TypedDict):
    id: str
    route: str
    seq: int
    time: NotRequired[int | None]


class _Latest(TypedDict):
    event: _Event | None


class _Why(TypedDict):
    event: str
    route: str | None
    node: str
    task: NotRequired[str]
    known: bool
    trace: NotRequired[Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")] | None]
    time: NotRequired[int | None]
    parents: NotRequired[int]
    silent: NotRequired[list[str]]
    causes: list[_Why]


class _LinkRoute(TypedDict):
    route: str
    direction: Literal["in", "out"]
    mirror: str | None
    delivered: int
    backlog: int
    lag_s: float
    missed: int
    refused: str


class _Link(TypedDict):
    site: str
    state: Literal["waiting", "away", "blocked", "behind", "current"]
    heard_ms: int
    sent_bytes: int
    received_bytes: int
    repair_bytes: int
    problems: dict[str, str]
    routes: list[_LinkRoute]


class _Span(TypedDict):
    service: str
    name: str
    kind: Literal["PRODUCER", "INTERNAL", "CLIENT", "SERVER", "CONSUMER"]
    span_id: str
    parent: str | None
    links: list[dict[str, str]]
    start_ns: int
    end_ns: int
    route: str
    error: str | None


class _Trace(TypedDict):
    trace_id: str | None
    event: str | None
    spans: list[_Span]


class _Bridge(TypedDict):
    route: str
    dir: Literal["in", "out"]
    events: int
    pending: int


class _Queue(TypedDict):
    route: str


class _Outbox(TypedDict):
    route: str
    events: NotRequired[int]


class _Vitals(TypedDict):
    node: str
    id: str
    connected: bool
    members: list[_Member]
    bridges: list[_Bridge]
    queues: list[_Queue]
    outboxes: NotRequired[list[_Outbox]]
    rejected: dict[str, int]
    spans: dict[str, int]


class _Audit(TypedDict):
    lines: list[str]
    first: bool
    holds: bool
    broken: str
    node: str
    node_pub: str


class _Refused(TypedDict):
    node: str
    route: str
    action: str
    error: str


class _Refusals(TypedDict):
    refused: list[_Refused]


class _Explain(TypedDict):
    decision: Literal["allowed", "denied"]
    because: str


class _VoterState(TypedDict):
    certificate: str
    voter_state: str
    applied: int | None
    leads: bool
    trouble: str


class _Position(TypedDict):
    seq: int | None
    idle: bool


class _Page(TypedDict):
    rows: list[dict[str, Any]]


#: The fields that callers rely on, for each query that every node answers. Other queries go to voters, or their callers check the
#: answers.
FORMS: Final[dict[str, Any]] = {
    **dict.fromkeys(COMMANDS, _Page),
    "status": _Status,
    "catalog": _Catalog,
    "flow": _Flow,
    "latest": _Latest,
    "why": _Why,
    "site_why": _Why,
    "link": _Link,
    "trace": _Trace,
    "vitals": _Vitals,
    "audit": _Audit,
    "refusals": _Refusals,
    "explain": _Explain,
    "durable_position": _Position,
    "voter_state": _VoterState,
}
_OWNING: Final = (Action.OWN,)
_READING: Final = (Action.META_READ, Action.PAYLOAD_OPEN)
_ANY: Final = (*_OWNING, *_READING, Action.WRITE_REQUEST, Action.DEBUG_READ)
#: The lists of an answer whose rows are each about a route, with the field that names the route.
_ROWS: Final[dict[str, tuple[tuple[str, str], ...]]] = {
    "catalog": (("routes", "address"),),
    "flow": (("routes", "route"), ("local", "route"), ("outboxes", "route")),
    "vitals": (("bridges", "route"), ("queues", "route"), ("outboxes", "route")),
    "trace": (("spans", "route"),),
}
_NEEDED: Final = {"share": _OWNING, "out": _OWNING, "read": _READING, "in": _READING}
#: Queries whose answers contain the grants of the sender.
ABOUT_ROUTES: Final = frozenset((*_ROWS, "latest", "why", "site_why"))


def check_answer(command: str, document: dict[str, Any], sender: Identity, book: GrantBook) -> dict[str, Any]:
    """Return an answer without the rows of routes for which its sender has no grant.

    :raises FrameRejected: with reason `format` if it does not have the form of its command, `member` if it names another node as its
        sender, or `grant` if it is about a route for which its sender has no grant
    """
    if command not in FORMS:
        return document
    check_form(command, document, sender.name)
    _check_sender(command, document, sender)
    if command in ("why", "site_why", "latest"):
        named = (document["event"] or {}).get("route") if command == "latest" else document["route"]
        if named is not None and not _has_grant(book, sender, named, _ANY):
            raise FrameRejected("grant", f"{sender.name} holds no grant for {named[:200]}")
        return document
    kept = {
        name: [
            row for row in document[name] if _has_grant(book, sender, row[field], _needed(command, name, row))
        ]
        for name, field in _ROWS.get(command, ())
        if name in document
    }
    return {**document, **kept}


def check_form(command: str, document: Any, sender: str) -> None:
    """Return if an answer has the form of its command.

    :raises FrameRejected: with reason `format` if it does not
    """
    form = FORMS[command]
    try:
        msgspec.convert(document, form)
    except (msgspec.ValidationError, RecursionError) as error:
        raise FrameRejected("format", f"{sender} sent an invalid answer to `{command}`: {error}") from None
    if form is _Why:
        _check_depth(document, sender)


def _needed(command: str, name: str, row: Mapping[str, Any]) -> Collection[Action]:
    if name == "outboxes":
        return _OWNING
    if command == "flow" and name == "routes":
        # A partition reads an inbox that it owns.
        return (*_READING, *_OWNING) if "task" in row else _READING
    return _NEEDED.get(row.get("direction") or row.get("dir") or "", _ANY)


def _has_grant(book: GrantBook, sender: Identity, route: str, needed: Collection[Action]) -> bool:
    """Whether the sender has a grant with one of the actions."""
    try:
        address = _address(route)
    except WiringError:
        return False
    return any(book.probe(sender.tag, action, address).allowed for action in needed)


def _check_sender(command: str, document: Mapping[str, Any], sender: Identity) -> None:
    own = {
        "status": {"name": sender.name, "id": sender.tag.hex()},
        "vitals": {"node": sender.name, "id": sender.tag.hex()},
        "audit": {"node": sender.name, "node_pub": sender.node_pub.hex()},
    }.get(command, {})
    if any(document[key] != value for key, value in own.items()):
        raise FrameRejected("member", f"{sender.name} answers `{command}` as another node")


def _check_depth(tree: Mapping[str, Any], sender: str) -> None:
    level = [tree]
    for _ in range(CAUSES_DEPTH_MAX):
        level = [cause for one in level for cause in one["causes"]]
        if not level:
            return
    raise FrameRejected("format", f"{sender} sent causes that are nested too deeply")
