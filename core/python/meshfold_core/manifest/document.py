"""Manifests: typed documents that describe the wiring of a graph. Equal wiring gives equal bytes.

Functions are stored by name. A manifest contains no code,
and loading one runs only functions that the caller passes.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.links.link import LinkCapabilities
from meshfold_core.model.address import Address
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.schema import Schema
from meshfold_core.schema.codec import one_line
from meshfold_native import check_json

if TYPE_CHECKING:
    from meshfold_core.flow.mailbox import MailboxConfig

__all__ = (
    "BINDING_ROUTES",
    "FORMAT",
    "RETENTION_DEFAULT",
    "BindingEntry",
    "ConnectionEntry",
    "FlowEntry",
    "InputEntry",
    "LinkEntry",
    "LoopEntry",
    "MailboxEntry",
    "Manifest",
    "OperatorEntry",
    "PolicyEntry",
    "RetentionEntry",
    "RouteEntry",
    "SideEntry",
    "StageEntry",
    "read_manifest",
)

FORMAT: Final = 1
DOCUMENT_BYTES_MAX: Final = 64 * 1024 * 1024
ROUTES_MAX: Final = 200_000
OPERATORS_MAX: Final = 20_000
#: The fields of a write binding that hold a route.
BINDING_ROUTES: Final = ("request", "desired", "reported", "effective", "override", "ack")


class _Base(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    pass


class RetentionEntry(_Base, frozen=True):
    """What a route retains, if it is not the default: number of events, payload bytes, age in ns."""

    events: int
    bytes: int | None = None
    age: int | None = None


#: The default retention of a route.
RETENTION_DEFAULT: Final = RetentionEntry(8)


class RouteEntry(_Base, frozen=True):
    """A route: its full address, the descriptor of its schema, and its taint bound if one was declared."""

    address: str
    schema: dict[str, Any]
    secrecy: str = "sealed"
    retention: RetentionEntry | None = None
    taints: list[str] | None = None
    lazy_bytes: int | None = None


class StageEntry(_Base, frozen=True):
    """An operator of the engine with its settings.

    If `kind` is `foreign`: Python functions, as (how it is called, name).
    """

    kind: str
    config: dict[str, Any] = {}
    functions: list[tuple[str, str]] = []


class InputEntry(_Base, frozen=True):
    """A route that feeds a port of a stage."""

    route: str
    stage: int = 0
    port: int = 0
    replay: bool = False


class SideEntry(_Base, frozen=True):
    """A side output of a stage and its route."""

    stage: int
    side: str
    route: str


class OperatorEntry(_Base, frozen=True):
    """An operator: its stages, inputs and outputs.

    `observer` is the name of a function that receives the results.
    If `exclusive` is True, nothing else may publish on `sink`.
    """

    name: str
    label: str
    stages: list[StageEntry]
    inputs: list[InputEntry]
    sink: str | None = None
    sides: list[SideEntry] = []
    observer: str | None = None
    exclusive: bool = False


class PolicyEntry(_Base, frozen=True):
    """A flow policy. Fields that are None are taken from the next policy in order."""

    backpressure: str | None = None
    credit_class: str | None = None
    mailbox: str | None = None
    async_boundary: str | None = None
    overflow: str | None = None


class FlowEntry(_Base, frozen=True):
    """The flow policies of the graph, of edges from a route, and of edges to a route, by address."""

    default: PolicyEntry | None = None
    sources: dict[str, PolicyEntry] = {}
    sinks: dict[str, PolicyEntry] = {}


class ConnectionEntry(_Base, frozen=True):
    """A connection of two routes, with its flow policy if one was passed."""

    source: str
    sink: str
    flow: PolicyEntry | None = None


class MailboxEntry(_Base, frozen=True):
    """A mailbox: its routes, the settings that are not the default, and the routes it is connected to.

    Consumers are not included.
    """

    name: str
    ingress: str
    dead_letter_route: str
    config: dict[str, Any] = {}
    sinks: list[str] = []


class LoopEntry(_Base, frozen=True):
    """A control loop. `step` is the name of its function, `follows` are the epoch routes that run it."""

    name: str
    reads: list[str]
    writes: list[str]
    step: str
    missing: str = "skip"
    max_age: float | None = None
    follows: list[str] = []


class LinkEntry(_Base, frozen=True):
    """A registered link and its capabilities."""

    name: str
    kind: str
    capabilities: list[str] = []


class BindingEntry(_Base, frozen=True):
    """A write binding with its routes. `reconcile` is the name of a function."""

    request: str
    desired: str
    reported: str
    effective: str
    override: str
    ack: str | None = None
    reconcile: str | None = None
    write_ids: bool = True
    fire_and_forget: bool = False
    report_within: float | None = None


class Manifest(_Base, frozen=True):
    """The wiring of a graph. Observers, streams and bridges are not included."""

    format: int
    name: str
    routes: list[RouteEntry]
    operators: list[OperatorEntry] = []
    connections: list[ConnectionEntry] = []
    bindings: list[BindingEntry] = []
    mailboxes: list[MailboxEntry] = []
    loops: list[LoopEntry] = []
    links: list[LinkEntry] = []
    flow: FlowEntry | None = None

    def encode(self) -> bytes:
        """Return the manifest as JSON with sorted keys. Equal wiring gives equal bytes."""
        return msgspec.json.format(msgspec.json.encode(self, order="deterministic"), indent=2) + b"\n"


def refused(path: str, why: str, fix: str = "") -> WiringError:
    """Return the error for an invalid manifest. `path` is the place in the document."""
    return WiringError(f"manifest: {path}: {why}", fix=fix, item=path)


def read_manifest(source: Manifest | bytes | str | dict[str, Any]) -> Manifest:
    """Parse and check a manifest without installing anything.

    :raises WiringError: if it is not valid; the message names the place in the document
    """
    manifest = source if isinstance(source, Manifest) else _decoded(source)
    if manifest.format != FORMAT:
        raise refused("format", f"format {manifest.format}", f"this version reads format {FORMAT}")
    for path in ("routes", "operators", "connections", "bindings", "mailboxes", "loops", "links"):
        count = len(getattr(manifest, path))
        most = ROUTES_MAX if path == "routes" else OPERATORS_MAX
        if count > most:
            raise refused(path, f"{count} entries, at most {most}", "split it into several graphs")
    known = _routes(manifest)
    _references(manifest, known)
    _flow_references(manifest, known)
    return manifest


def _decoded(source: Any) -> Manifest:
    try:
        if isinstance(source, dict):
            return msgspec.convert(source, Manifest)
        data = source.encode() if isinstance(source, str) else source
        if not isinstance(data, bytes):
            raise refused(
                "document", f"a {type(source).__name__} is not a manifest", "pass a Manifest, JSON or a dict"
            )
        if len(data) > DOCUMENT_BYTES_MAX:
            raise refused("document", f"{len(data)} bytes, at most {DOCUMENT_BYTES_MAX}")
        check_json(data)
        return msgspec.json.decode(data, type=Manifest)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise refused("document", one_line(error), "write it with graph.manifest()") from None


def _routes(manifest: Manifest) -> set[str]:
    known: set[str] = set()
    for place, entry in enumerate(manifest.routes):
        path = f"routes[{place}]"
        try:
            if Address.parse(entry.address).text != entry.address:
                raise refused(f"{path}.address", f"{entry.address!r} is not a full address")
            Schema.from_descriptor(entry.schema)
        except MeshfoldError as error:
            raise refused(path, one_line(error.what)) from None
        if entry.secrecy not in ("sealed", "group", "none"):
            raise refused(f"{path}.secrecy", f"unknown secrecy {entry.secrecy[:40]!r}")
        if entry.address in known:
            raise refused(path, f"{entry.address} occurs twice", "list each route once")
        kept = entry.retention
        if kept is not None and min(kept.events, kept.bytes or 0, kept.age or 0) < 0:
            raise refused(f"{path}.retention", "a limit is negative", "use 0 or more")
        known.add(entry.address)
    return known


def _flow_references(manifest: Manifest, known: set[str]) -> None:
    """Check that mailboxes, loops and links have valid settings, and use only declared routes."""
    check = _checking(known)
    for place, box in enumerate(manifest.mailboxes):
        path = f"mailboxes[{place}]"
        for name, addresses in (
            ("ingress", [box.ingress]),
            ("dead_letter_route", [box.dead_letter_route]),
            ("sinks", box.sinks),
        ):
            for address in addresses:
                check(f"{path}.{name}", address)
        _possible(path, partial(mailbox_config_of, box))
    for place, loop in enumerate(manifest.loops):
        for name, addresses in (("reads", loop.reads), ("writes", loop.writes), ("follows", loop.follows)):
            for address in addresses:
                check(f"loops[{place}].{name}", address)
    for place, link in enumerate(manifest.links):
        _possible(f"links[{place}]", partial(LinkCapabilities.of, link.capabilities))
    _policy_references(manifest, known)


def _policy_references(manifest: Manifest, known: set[str]) -> None:
    """Check that flow policies have valid settings, and use only declared routes."""
    check = _checking(known)
    for place, connection in enumerate(manifest.connections):
        if connection.flow is not None:
            _possible(f"connections[{place}].flow", partial(policy_of, connection.flow))
    flow = manifest.flow or FlowEntry()
    for name, policies in (("sources", flow.sources), ("sinks", flow.sinks)):
        for address, policy in policies.items():
            check(f"flow.{name}", address)
            _possible(f"flow.{name}", partial(policy_of, policy))
    if flow.default is not None:
        _possible("flow.default", partial(policy_of, flow.default))


def _possible(path: str, make: Callable[[], object]) -> None:
    try:
        make()
    except MeshfoldError as error:
        raise refused(path, one_line(error.what), error.fix) from None


def policy_of(entry: PolicyEntry) -> FlowPolicy:
    """Return the flow policy that an entry describes.

    :raises WiringError: for an invalid value
    """
    return FlowPolicy(**{name: getattr(entry, name) for name in entry.__struct_fields__})


def mailbox_config_of(entry: MailboxEntry) -> MailboxConfig:
    """Return the mailbox settings that an entry describes.

    :raises WiringError: for an unknown field or an invalid value
    """
    from meshfold_core.flow.mailbox import MailboxConfig

    try:
        given = msgspec.structs.asdict(msgspec.convert(entry.config, _MailboxFields))
        return MailboxConfig(**{name: setting for name, setting in given.items() if setting is not None})
    except msgspec.ValidationError as error:
        raise WiringError(f"mailbox {entry.name[:60]}: {one_line(error)}", item="config") from None


class _MailboxFields(_Base, frozen=True):
    """The settings of a mailbox in a manifest, with their types."""

    capacity: int | None = None
    delivery_mode: str | None = None
    ordering_policy: str | None = None
    overflow_policy: str | None = None
    max_bytes: int | None = None
    ttl: float | None = None
    lease: float | None = None
    retry: Retry | None = None
    block_timeout: float | None = None
    weights: dict[str, int] | None = None
    spill: str | None = None


def _checking(known: set[str]) -> Callable[[str, str | None], None]:
    def check(path: str, address: str | None) -> None:
        if address is not None and address not in known:
            raise refused(path, f"no route {address[:120]!r} is declared", "list it under routes")

    return check


def _operator_references(manifest: Manifest, known: set[str]) -> None:
    """Check that the routes of operators are declared, and that every stage with an input exists."""
    check = _checking(known)
    for place, entry in enumerate(manifest.operators):
        path = f"operators[{place}]"
        if not entry.inputs:
            raise refused(f"{path}.inputs", f"operator {entry.name[:60]!r} has no input")
        for number, given in enumerate(entry.inputs):
            check(f"{path}.inputs[{number}].route", given.route)
            # The number after the last stage stands for the sink: the input of a pipeline without stages.
            if not 0 <= given.stage <= len(entry.stages) or given.port < 0:
                raise refused(f"{path}.inputs[{number}]", f"no stage {given.stage}")
        check(f"{path}.sink", entry.sink)
        for number, side in enumerate(entry.sides):
            check(f"{path}.sides[{number}].route", side.route)
            if not 0 <= side.stage < len(entry.stages):
                raise refused(f"{path}.sides[{number}]", f"no stage {side.stage}")
        if entry.sink is None and entry.observer is None and entry.label != "actor":
            raise refused(f"{path}.sink", f"operator {entry.name[:60]!r} has neither sink nor observer")


def _references(manifest: Manifest, known: set[str]) -> None:
    """Check that every route in use is declared."""
    _operator_references(manifest, known)
    check = _checking(known)
    for place, connection in enumerate(manifest.connections):
        check(f"connections[{place}].source", connection.source)
        check(f"connections[{place}].sink", connection.sink)
    for place, binding in enumerate(manifest.bindings):
        for field in BINDING_ROUTES:
            check(f"bindings[{place}].{field}", getattr(binding, field))
