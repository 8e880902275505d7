"""Plans, which compare a graph with a manifest and apply the difference atomically.

A plan lists every step. It can be applied only if the graph has not changed since the plan was created. If a
step fails, the earlier steps are rolled back.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import asdict

from meshfold_core.errors import MeshfoldError, SchemaMismatch, WiringError
from meshfold_core.flow.connections import connect, disconnect
from meshfold_core.flow.mailbox import install_mailbox, remove_mailbox
from meshfold_core.flow.notes import notes_of
from meshfold_core.flow.settings import FlowSettings
from meshfold_core.kernel.taint_bounds import bound_taints
from meshfold_core.links.link import Link, LinkCapabilities
from meshfold_core.manifest.document import (
    BINDING_ROUTES,
    RETENTION_DEFAULT,
    BindingEntry,
    ConnectionEntry,
    FlowEntry,
    LinkEntry,
    LoopEntry,
    MailboxEntry,
    Manifest,
    OperatorEntry,
    RouteEntry,
    mailbox_config_of,
    policy_of,
    refused,
)
from meshfold_core.manifest.writer import entry_text, operator_entry, write_manifest
from meshfold_core.model.address import Address
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.model.route import Route
from meshfold_core.operators.engine_spec import EngineSpec
from meshfold_core.operators.operator import Installed, install
from meshfold_core.schema import Schema
from meshfold_core.writes.binding import WriteBinding
from meshfold_native import declare, detach, retain, retention_of, route_of

if TYPE_CHECKING:
    from meshfold_core.features import Features

__all__ = ("Difference", "Plan", "diff", "make_plan")

Functions = Mapping[str, Callable[..., Any]]


@dataclass(frozen=True, slots=True)
class Difference:
    """One difference between two manifests.

    It consists of a sign (`+` added, `-` removed, `~` changed), the kind of entry, and its name.
    """

    sign: str
    kind: str
    item: str

    def __str__(self) -> str:
        return f"{self.sign} {self.kind} {self.item}"


def _title(entry: Any) -> str:
    if isinstance(entry, OperatorEntry | MailboxEntry | LoopEntry | LinkEntry):
        return entry.name
    if isinstance(entry, FlowEntry):
        return "policies"
    if isinstance(entry, ConnectionEntry):
        return f"{entry.source} -> {entry.sink}"
    return entry.request if isinstance(entry, BindingEntry) else entry.address


def _without(entries: Iterable[Any], others: Iterable[Any]) -> list[Any]:
    """Return the `entries` that remain when each of `others` takes away one that equals it."""
    spare = Counter(map(entry_text, others))
    remaining = []
    for entry in entries:
        spare[text := entry_text(entry)] -= 1
        if spare[text] < 0:
            remaining.append(entry)
    return remaining


def _kinds(old: Manifest, new: Manifest) -> list[tuple[str, Sequence[Any], Sequence[Any]]]:
    """Return the entries of two manifests by kind, in the order of installation."""
    return [
        ("link", old.links, new.links),
        (
            "flow",
            [] if old.flow is None else [old.flow],
            [] if new.flow is None else [new.flow],
        ),
        ("mailbox", old.mailboxes, new.mailboxes),
        ("operator", old.operators, new.operators),
        ("connection", old.connections, new.connections),
        ("binding", old.bindings, new.bindings),
        ("loop", old.loops, new.loops),
    ]


def diff(old: Manifest, new: Manifest) -> list[Difference]:
    """Return every difference between two manifests, in the order of their entries."""
    changes: list[Difference] = []
    before = {entry.address: entry for entry in old.routes}
    after = {entry.address: entry for entry in new.routes}
    for address in sorted(before.keys() | after.keys()):
        if address not in after:
            changes.append(Difference("-", "route", address))
        elif address not in before:
            changes.append(Difference("+", "route", address))
        elif before[address] != after[address]:
            changes.append(Difference("~", "route", address))
    for kind, left, right in _kinds(old, new):
        gone = _without(left, right)
        added = _without(right, left)
        changes += [Difference("-", kind, _title(entry)) for entry in gone]
        changes += [Difference("+", kind, _title(entry)) for entry in added]
    return changes


@dataclass
class Plan:
    """The steps that bring a graph in line with a manifest. Created by `Graph.plan`.

    `changes` lists the differences, and `apply` applies them. A plan without changes is falsy.
    """

    features: Features
    target: Manifest
    functions: Functions
    base: bytes
    changes: list[Difference]
    remove: list[Any] = field(default_factory=list[Any])
    add: list[Any] = field(default_factory=list[Any])
    routes: list[RouteEntry] = field(default_factory=list[RouteEntry])

    def __bool__(self) -> bool:
        return bool(self.changes)

    def __str__(self) -> str:
        return "\n".join(map(str, self.changes)) or "nothing to do"

    def apply(self) -> None:
        """Change the graph to match the manifest.

        :raises WiringError: if the graph has changed since the plan was created, or a step fails;
            the graph is then as it was before
        """
        if write_manifest(self.features).encode() != self.base:
            raise WiringError(
                "the graph has changed since this plan was made",
                fix="create a new plan",
                item=self.features.kernel.name,
            )
        undo: list[Callable[[], object]] = []
        entry: Any = None
        try:
            steps: list[tuple[Callable[[Any], Callable[[], object]], Any]] = [
                *((self._declare, entry) for entry in self.routes),
                *((self._remove, entry) for entry in self.remove),
                *((self._install, entry) for entry in self.add),
            ]
            for step, entry in steps:
                undo.append(step(entry))
        except MeshfoldError as error:
            for back in reversed(undo):
                back()
            raise refused(_title(entry), error.what, error.fix) from error

    def _route(self, address: str) -> Route[Any]:
        parsed = Address.parse(address)
        known = route_of(self.features.kernel, parsed.tag)
        if known is None:
            raise WiringError(f"no route {address}", item=address)
        return known

    def _declare(self, entry: RouteEntry) -> Callable[[], object]:
        parsed = Address.parse(entry.address)
        graph = self.features.kernel
        known = route_of(graph, parsed.tag)
        if known is None:
            secrecy: Any = entry.secrecy
            known = Route(parsed, Schema.from_descriptor(entry.schema), secrecy)
            known = known.with_options(lazy_bytes=entry.lazy_bytes)
            declare(graph, known)
        before = retention_of(graph, known)
        if entry.taints is not None:
            # A taint bound can only be extended, so this step is not undone.
            bound_taints(graph, known, entry.taints)
        kept = entry.retention or RETENTION_DEFAULT
        retain(graph, known, kept.events, kept.bytes, kept.age)
        return partial(retain, graph, known, *before)

    def _install(self, entry: Any) -> Callable[[], object]:
        if isinstance(entry, ConnectionEntry):
            flow = None if entry.flow is None else policy_of(entry.flow)
            return self._connect(entry.source, entry.sink, flow)
        if isinstance(entry, BindingEntry):
            return self._bind(entry)
        if isinstance(entry, MailboxEntry):
            return self._mailbox(entry)
        if isinstance(entry, LoopEntry):
            return self._loop(entry, self._call(entry.step))
        if isinstance(entry, LinkEntry):
            links = self.features.links
            links.register(Link(entry.name, entry.kind, LinkCapabilities.of(entry.capabilities)))
            return partial(links.unregister, entry.name)
        if isinstance(entry, FlowEntry):
            return self._flow(entry)
        return self._operator(entry)

    def _connect(self, source: str, sink: str, flow: FlowPolicy | None) -> Callable[[], object]:
        features = self.features
        return connect(features.kernel, features.settings, self._route(source), self._route(sink), flow).close

    def _mailbox(self, entry: MailboxEntry) -> Callable[[], object]:
        ingress = self._route(entry.ingress)
        dead_letter_route = self._route(entry.dead_letter_route)
        box = install_mailbox(
            self.features.kernel, entry.name, mailbox_config_of(entry), ingress.schema, dead_letter_route
        )
        try:
            if box.ingress != ingress:
                raise WiringError(
                    f"{entry.ingress} is not the ingress of a mailbox named {entry.name}",
                    fix=f"it is {box.ingress.address}",
                    item=entry.ingress,
                )
            for sink in entry.sinks:
                box.connect(self._route(sink))
        except MeshfoldError:
            box.close()
            raise
        return box.close

    def _loop(self, entry: LoopEntry, step: Callable[..., Any]) -> Callable[[], object]:
        missing: Any = entry.missing
        loop = self.features.writes.control_loop(
            entry.name,
            reads=[self._route(address) for address in entry.reads],
            writes=[self._route(address) for address in entry.writes],
            step=step,
            missing=missing,
            max_age=entry.max_age,
        )
        for address in entry.follows:
            loop.follow(self._route(address))
        return loop.close

    def _flow(self, entry: FlowEntry) -> Callable[[], object]:
        default = None if entry.default is None else policy_of(entry.default)
        sources = {self._route(address): policy_of(policy) for address, policy in entry.sources.items()}
        sinks = {self._route(address): policy_of(policy) for address, policy in entry.sinks.items()}
        return self._set_flow(FlowSettings(default, sources, sinks))

    def _set_flow(self, new: FlowSettings) -> Callable[[], object]:
        settings = self.features.settings
        before = replace(settings)
        settings.default = new.default
        settings.sources = new.sources
        settings.sinks = new.sinks
        return partial(self._set_flow, before)

    def _call(self, name: str) -> Callable[..., Any]:
        function = self.functions.get(name)
        if function is None:
            raise WiringError(
                f"the function {name!r} is missing", fix="pass functions={name: function}", item=name
            )
        return function

    def _operator(self, entry: OperatorEntry) -> Callable[[], object]:
        spec = EngineSpec()
        for stage in entry.stages:
            if stage.kind == "foreign":
                names = {"functions": [f"{way} {name}" for way, name in stage.functions]}
                spec.stages.append({"kind": "foreign", "function": len(spec.functions), "with": names})
                spec.functions.append([(way, self._call(name)) for way, name in stage.functions])
            else:
                spec.stages.append({"kind": stage.kind, "with": stage.config})
        spec.inputs = [
            msgspec.to_builtins(source) | {"route": spec.place(self._route(source.route))}
            for source in entry.inputs
        ]
        spec.sides = [asdict(side) | {"route": spec.place(self._route(side.route))} for side in entry.sides]
        sink = None if entry.sink is None else self._route(entry.sink)
        observer = None if entry.observer is None else self._call(entry.observer)
        text = spec.finish(entry.name, entry.label, sink, exclusive=entry.exclusive)
        return self._put_back(Installed(text, tuple(spec.routes), spec.functions, observer))

    def _put_back(self, installed: Installed) -> Callable[[], object]:
        number = install(self.features.kernel, installed)
        return partial(detach, self.features.kernel, number)

    def _remove(self, entry: Any) -> Callable[[], object]:  # noqa: C901 - one branch for each kind
        """Remove what an entry describes, and return a function that restores it.

        :raises WiringError: if the graph does not have it
        """
        features = self.features
        if isinstance(entry, ConnectionEntry):
            given = disconnect(features.kernel, entry.source, entry.sink)
            return partial(self._connect, entry.source, entry.sink, given)
        if isinstance(entry, MailboxEntry):
            remove_mailbox(features.kernel, entry.name)
            return partial(self._mailbox, entry)
        if isinstance(entry, LinkEntry):
            link = features.links.get(entry.name)
            features.links.unregister(entry.name)
            return partial(features.links.register, link)
        if isinstance(entry, FlowEntry):
            return self._set_flow(FlowSettings())
        if isinstance(entry, LoopEntry):
            return self._remove_loop(entry)
        if isinstance(entry, BindingEntry):
            for shadow in features.writes.shadows():
                if shadow.binding.request.address == entry.request:
                    shadow.close()
                    return partial(features.writes.bind, shadow.binding)
        for number, installed in notes_of(features.kernel, Installed).items():
            if operator_entry(installed) == entry:
                detach(features.kernel, number)
                return partial(self._put_back, installed)
        raise WiringError("it is not in the graph", fix="create a new plan", item=str(entry)[:80])

    def _remove_loop(self, entry: LoopEntry) -> Callable[[], object]:
        loop = next((loop for loop in self.features.writes.loops() if loop.name == entry.name), None)
        if loop is None:
            raise WiringError(f"no loop is named {entry.name}", fix="create a new plan", item=entry.name)
        loop.close()
        return partial(self._loop, entry, loop.step)

    def _bind(self, entry: BindingEntry) -> Callable[[], object]:
        fields = asdict(entry)
        fields |= {name: self._route(fields[name]) for name in BINDING_ROUTES if fields[name] is not None}
        fields["reconcile"] = None if entry.reconcile is None else self._call(entry.reconcile)
        return self.features.writes.bind(WriteBinding(**fields)).close


def make_plan(features: Features, target: Manifest, functions: Functions, prune: bool) -> Plan:
    """Create a plan from the graph to a manifest; see `Graph.plan`."""
    now = write_manifest(features)
    have = {entry.address: entry for entry in now.routes}
    for place, entry in enumerate(target.routes):
        known = have.get(entry.address)
        if known is not None and known.schema != entry.schema:
            raise SchemaMismatch(
                f"manifest: routes[{place}]: {entry.address} is in the graph with another schema",
                fix="use the same schema, another address, or another graph",
                route=entry.address,
                expected=str(known.schema.get("name")),
                found=str(entry.schema.get("name")),
            )
    plan = Plan(features, target, functions, now.encode(), [])
    plan.routes = [entry for entry in target.routes if have.get(entry.address) != entry]
    for entry in plan.routes:
        plan.changes.append(Difference("~" if entry.address in have else "+", "route", entry.address))
    for kind, left, right in _kinds(now, target):
        gone = _without(left, right)
        added = _without(right, left)
        if not prune:
            # Without `prune`, only entries that are replaced are removed.
            titles = {_title(entry) for entry in added}
            gone = [entry for entry in gone if kind != "connection" and _title(entry) in titles]
        plan.remove += gone
        plan.add += added
        plan.changes += [Difference("-", kind, _title(entry)) for entry in gone]
        plan.changes += [Difference("+", kind, _title(entry)) for entry in added]
    _check_actors(plan)
    _check_functions(plan)
    return plan


def _check_actors(plan: Plan) -> None:
    """Check that no actor is added or removed, because only its network has its code and settings."""
    for entries, what, fix in (
        (plan.add, "is not installed", "start its network in a graph, then use graph.plan(manifest).apply()"),
        (plan.remove, "would be removed", "remove it from its network, or close the network"),
    ):
        for entry in entries:
            if isinstance(entry, OperatorEntry) and entry.label == "actor":
                raise WiringError(f"manifest: the actor {entry.name[:60]} {what}", fix=fix, item=entry.name)


def _check_functions(plan: Plan) -> None:
    """Check that all required functions were passed, before anything is changed."""
    needed: Counter[str] = Counter()
    for entry in plan.add:
        if isinstance(entry, OperatorEntry):
            needed.update(name for stage in entry.stages for _, name in stage.functions)
            needed.update([entry.observer] if entry.observer is not None else [])
        if isinstance(entry, BindingEntry) and entry.reconcile is not None:
            needed[entry.reconcile] += 1
        if isinstance(entry, LoopEntry):
            needed[entry.step] += 1
    for name, count in sorted(needed.items()):
        if count > 1 and "<lambda>" in name:
            raise WiringError(
                f"manifest: {count} functions are called {name!r}, so they cannot be told apart",
                fix="use functions with different names instead of lambdas",
                item=name,
            )
    missing = sorted(needed.keys() - plan.functions.keys())
    if missing:
        raise WiringError(
            f"manifest: functions are missing: {', '.join(missing[:8])}",
            fix="pass functions={name: function}",
            item=missing[0],
        )
