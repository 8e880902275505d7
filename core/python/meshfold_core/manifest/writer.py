"""Writes the manifest of a graph."""

import json
from collections.abc import Mapping
from dataclasses import fields
from typing import TYPE_CHECKING, Any

import msgspec

from meshfold_core.flow.connections import connections
from meshfold_core.flow.mailbox import MailboxConfig, MailboxNote, installed_mailboxes
from meshfold_core.flow.notes import notes_of
from meshfold_core.kernel.taint_bounds import taint_bound
from meshfold_core.manifest.document import (
    BINDING_ROUTES,
    FORMAT,
    RETENTION_DEFAULT,
    BindingEntry,
    ConnectionEntry,
    FlowEntry,
    InputEntry,
    LinkEntry,
    LoopEntry,
    MailboxEntry,
    Manifest,
    OperatorEntry,
    PolicyEntry,
    RetentionEntry,
    RouteEntry,
    SideEntry,
    StageEntry,
)
from meshfold_core.operators.operator import Installed
from meshfold_native import retention_of

if TYPE_CHECKING:
    from meshfold_core.features import Features
    from meshfold_core.flow.settings import FlowSettings
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.policy import FlowPolicy
    from meshfold_core.model.route import Route
    from meshfold_core.writes.loop import ControlLoop

__all__ = ("entry_text", "operator_entry", "write_manifest")


def function_name(call: Any) -> str:
    """Return the name of a function in listings and manifests."""
    return str(getattr(call, "__qualname__", type(call).__name__))


def operator_entry(installed: Installed) -> OperatorEntry:
    """Return the manifest entry of an operator."""
    spec = installed.spec
    address = [r.address for r in installed.routes]
    stages: list[StageEntry] = []
    for stage in spec["stages"]:
        if stage["kind"] == "foreign":
            run = installed.functions[stage["function"]]
            stages.append(StageEntry("foreign", functions=[(way, function_name(call)) for way, call in run]))
        else:
            stages.append(StageEntry(stage["kind"], stage.get("with") or {}))
    return OperatorEntry(
        name=spec["name"],
        label=spec["label"],
        stages=stages,
        inputs=[InputEntry(**given | {"route": address[given["route"]]}) for given in spec["inputs"]],
        sink=address[spec["sink"]] if "sink" in spec else None,
        sides=[SideEntry(side["stage"], side["side"], address[side["route"]]) for side in spec["sides"]],
        observer=None if installed.observer is None else function_name(installed.observer),
        exclusive=spec.get("exclusive", False),
    )


def write_manifest(features: Features) -> Manifest:
    """Return the manifest of a graph.

    The order of its entries does not depend on the order of installation.
    """
    graph = features.kernel
    shadows = features.writes.shadows()
    bound = {shadow.number for shadow in shadows}
    installed = notes_of(graph, Installed)
    operators = [operator_entry(entry) for number, entry in installed.items() if number not in bound]
    return Manifest(
        FORMAT,
        graph.name,
        [
            RouteEntry(
                r.address,
                # As it is read again: a default in a shape can be a tuple.
                json.loads(json.dumps(r.schema.descriptor())),
                r.secrecy,
                _retention(graph, r),
                _bound(graph, r),
                r.lazy_bytes,
            )
            for r in graph.routes()
        ],
        sorted(operators, key=lambda entry: (entry.name, entry.sink or "", entry_text(entry))),
        sorted(
            (
                ConnectionEntry(made.source.address, made.sink.address, policy_entry(made.given))
                for made in connections(graph).values()
            ),
            key=lambda entry: (entry.source, entry.sink, entry_text(entry)),
        ),
        sorted((_binding(shadow.binding) for shadow in shadows), key=lambda entry: entry.request),
        [mailbox_entry(note) for _, (_, note) in sorted(installed_mailboxes(graph).items())],
        [loop_entry(loop) for loop in features.writes.loops()],
        [LinkEntry(link.name, link.kind, link.capabilities.names()) for link in features.links.all()],
        flow_entry(features.settings),
    )


def _retention(graph: Kernel, r: Route[Any]) -> RetentionEntry | None:
    kept = RetentionEntry(*retention_of(graph, r))
    return None if kept == RETENTION_DEFAULT else kept


def _bound(graph: Kernel, r: Route[Any]) -> list[str] | None:
    declared = taint_bound(graph, r).declared
    return None if declared is None else sorted(map(str, declared))


def policy_entry(policy: FlowPolicy | None) -> PolicyEntry | None:
    """Return the manifest entry of a flow policy."""
    if policy is None:
        return None
    return PolicyEntry(**{name: getattr(policy, name) for name in PolicyEntry.__struct_fields__})


def flow_entry(settings: FlowSettings) -> FlowEntry | None:
    """Return the manifest entry of the configured flow policies, or None if there are none."""
    if settings.default is None and not settings.sources and not settings.sinks:
        return None

    def by_address(policies: Mapping[Any, FlowPolicy]) -> dict[str, PolicyEntry]:
        entries = {r.address: policy_entry(policy) for r, policy in policies.items()}
        return {address: entry for address, entry in sorted(entries.items()) if entry is not None}

    return FlowEntry(policy_entry(settings.default), by_address(settings.sources), by_address(settings.sinks))


def mailbox_entry(note: MailboxNote) -> MailboxEntry:
    """Return the manifest entry of a mailbox."""
    config = note.config
    default = MailboxConfig()
    said = {
        field.name: getattr(config, field.name)
        for field in fields(config)
        if field.name != "spill" and getattr(config, field.name) != getattr(default, field.name)
    }
    if config.spill is not None:
        said["spill"] = str(config.spill)
    if "retry" in said:
        said["retry"] = msgspec.to_builtins(config.retry)
    if "weights" in said:
        said["weights"] = dict(sorted(said["weights"].items()))
    sinks = sorted(r.address for r in note.sinks.values())
    return MailboxEntry(note.name, note.ingress.address, note.dead_letter_route.address, said, sinks)


def loop_entry(loop: ControlLoop) -> LoopEntry:
    """Return the manifest entry of a control loop."""
    return LoopEntry(
        loop.name,
        [r.address for r in loop.reads],
        [r.address for r in loop.writes],
        function_name(loop.step),
        loop.missing,
        loop.max_age,
        sorted(r.address for r in loop.follows()),
    )


def entry_text(entry: msgspec.Struct) -> str:
    """Return a string by which entries can be compared and sorted."""
    return json.dumps(msgspec.to_builtins(entry), sort_keys=True)


def _binding(binding: Any) -> BindingEntry:
    entry = {name: getattr(binding, name) for name in BindingEntry.__struct_fields__}
    entry |= {name: entry[name].address for name in BINDING_ROUTES if entry[name] is not None}
    entry["reconcile"] = None if binding.reconcile is None else function_name(binding.reconcile)
    return BindingEntry(**entry)
