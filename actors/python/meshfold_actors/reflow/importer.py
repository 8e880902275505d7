"""Translates a reflow export to a `NetworkSpec`, and says what has changed."""

import contextlib
import json
import re
from collections.abc import Container, Generator, Iterator, Mapping
from itertools import count, islice
from typing import TYPE_CHECKING, Any, Final

from msgspec import structs

from meshfold_actors.design.design import Design, Use
from meshfold_actors.design.member import another, settings_of
from meshfold_actors.files.document import value_from
from meshfold_actors.files.placeholder import PLACEHOLDER, Placeholder
from meshfold_actors.files.syntax import convert, parse
from meshfold_actors.names import unknown
from meshfold_actors.ports import schema_of
from meshfold_actors.reflow.components import COMPONENTS, INPUTS, OUTPUTS, Adapter, Component
from meshfold_actors.reflow.export import Connection, End, Export, Process, untagged
from meshfold_actors.reflow.library import advice, library_component
from meshfold_actors.reflow.settings import Settings, no_equivalent
from meshfold_actors.spec import ActorSpec, ConnectionSpec, InitialSpec, NetworkSpec
from meshfold_actors.templates import template
from meshfold_core.errors import EncodeError, SchemaMismatch, WiringError
from meshfold_core.model.failure_policy import DeadLetter
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.schema import Schema

if TYPE_CHECKING:
    from meshfold_actors.effects import Effects

__all__ = ("Importer",)

_WHERE: Final = "the reflow export"
#: How many rejected items the message of the error lists. Its field `refused` has all.
_LISTED_MAX: Final = 50


class Importer:
    """Imports one export.

    Each step is tried on a design, so that everything that does not work is found in one pass.

    :param actors: the user's actors, by the ids of the components that they replace
    :raises WiringError: if the text is not an export
    """

    def __init__(self, text: str | bytes, actors: Mapping[str, object], effects: Effects | None) -> None:
        document = parse(text, "json", _WHERE)
        self._export = convert(document, Export, _WHERE)
        self._actors = actors
        self._numbers = count(2)
        #: what is different now
        self.changes: list[str] = []
        self._refused = [
            f"{key:.100} has no equivalent"
            for key, value in document.items()
            if value and key not in Export.__struct_encode_fields__
        ]
        self._design = Design(self._name(str(self._export.properties.get("name") or "imported"), ()), effects)
        self._names: dict[str, str] = {}
        self._components: dict[str, Component] = {}
        #: the outputs of adapters, by the actor and the old name of its output
        self._adapted: dict[tuple[str, str], str] = {}
        #: the adapters that are needed, by the same keys
        self._adapters: dict[tuple[str, str], Adapter] = {}
        self._initial: list[InitialSpec] = []
        #: the ports that the export uses, by process and side
        self._used: dict[tuple[str, bool], dict[str, None]] = {}

    def run(self, partial: bool) -> NetworkSpec:
        """Return the network.

        :raises WiringError: unless `partial`, if something has no equivalent
        """
        export = self._export
        design = self._design
        for end, is_input in self._ends():
            self._used.setdefault((end.node_id, is_input), {})[self._fold(_plain(end.port))] = None
        for key, process in export.processes.items():
            self._process(key, process)
        for link in export.connections:
            with self._trying(f"{link.source if link.source.node_id else 'initial event'} -> {link.to}"):
                self._connection(link)
        for ports, is_input in ((export.inports, True), (export.outports, False)):
            for name, end in ports.items():
                with self._trying(f"exposed port {name}"):
                    design.expose(self._name(name, design.topology.aliases), self._port(end, is_input))
        for group in export.groups:
            with self._trying(f"group {group.id}"):
                design.group(group.id, tuple(self._names.get(node, node) for node in group.nodes))
                self._keep(f"group {group.id}", group.metadata)
        types = self._types()
        if self._refused and not partial:
            raise WiringError(
                f"{len(self._refused)} parts of {_WHERE} cannot be imported:"
                f" {'; '.join(self._refused[:_LISTED_MAX])}",
                fix="install meshfold-media for audio effects and graphics, pass actors for the other"
                " components, or import the rest with partial=True or --partial",
                item=design.name,
                refused=tuple(self._refused),
            )
        self.changes = [*dict.fromkeys(self.changes), *(f"not imported: {text}" for text in self._refused)]
        spec = design.describe()
        actors = {
            name: structs.replace(actor, types=types.get(name, {})) for name, actor in spec.actors.items()
        }
        return structs.replace(
            spec, actors=actors, initial=tuple(self._initial), properties=export.properties | spec.properties
        )

    # Actors

    def _process(self, key: str, process: Process) -> None:
        name = self._names[key] = self._name(key, self._design.topology.members)
        settings = Settings(process.metadata or {})
        with self._trying(f"{key} ({process.component})"):
            if process.component in self._actors:
                self._own_actor(name, process.component, settings)
            else:
                self._template(name, process.component, settings, self._used.get((key, False), ()))
            self._keep(name, settings.unread)
            return
        inputs, outputs = (list(self._used.get((key, side), ())) for side in (True, False))
        outputs = [f"{port}_out" if port in inputs else port for port in outputs]
        config = {
            "component": process.component,
            "inputs": inputs,
            "outputs": outputs,
            "settings": process.metadata or {},
        }
        self._design.add(name, Use(Placeholder, ActorSpec(use=PLACEHOLDER, config=config), {}))
        self.changes.append(f"{name}: {process.component} is now a placeholder")

    def _own_actor(self, name: str, use: str, settings: Settings) -> None:
        source: Any = another(self._actors[use], name)
        known = settings_of(getattr(source, "kind", source))
        config = {setting: settings.get(setting) for setting in known if setting in settings.unread}
        self._design.add(name, Use(source, ActorSpec(use=use, config=config), {}))

    def _template(self, name: str, old: str, settings: Settings, outputs: Container[str]) -> None:
        short = old.removeprefix("tpl_") if old.startswith("tpl_") else ""
        component = COMPONENTS.get(short) or library_component(short)
        if component is None and advice(short):
            raise WiringError(f"its ports and settings differ, so rebuild it with {advice(short)}", item=old)
        if component is None:
            raise no_equivalent("the component")
        config = component.parameters(settings)
        adapters = component.adapters(settings)
        if (
            "error_port" in config
            or component.template in ("http_request", "rules")
            or "error" not in outputs
        ):
            del adapters["error"]
        self._add(name, component.template, config, DeadLetter(0) if "error" in adapters else None)
        self._adapters |= {(name, port): adapter for port, adapter in adapters.items()}
        self._components[name] = component
        listed = ", ".join(f"{key}={json.dumps(value):.200}" for key, value in config.items())
        self.changes.append(f"{name}: {old} is now {component.template}({listed})")
        if component.differs:
            self.changes.append(f"{name}: unlike in reflow, {component.differs}")

    def _add(self, name: str, use: str, config: dict[str, Any], policy: DeadLetter | None = None) -> None:
        self._design.add(
            name, Use(template(use, **config), ActorSpec(use=use, config=config, on_failure=policy), {})
        )

    def _adapt(self, name: str, old: str) -> str:
        """Return the output of an adapter. It is added when it is first used."""
        if (name, old) not in self._adapted:
            output, use, config = self._adapters[name, old]
            added = self._name(f"{name:.24}_{old}", self._design.topology.members)
            self._add(added, use, config)
            self._connect(f"{name}.{output}", f"{added}.in")
            self.changes.append(f"{added}: added, to make the port {old} of {name} from {output}")
            self._adapted[name, old] = f"{added}.out"
        return self._adapted[name, old]

    # Connections

    def _connection(self, link: Connection) -> None:
        component = self._components.get(self._names.get(link.to.node_id, ""))
        needless = component is not None and (
            (component.template in ("interval", "cron", "http_listen") and not link.source.node_id)
            or (component.template, self._fold(link.to.port)) == ("machine", "tick")
            or (component.starts_itself and _only_starts(link))
        )
        if needless:
            self.changes.append(f"{link.to}: left out, because the actor needs no such events")
            return
        sink = self._port(link.to, True)
        self._keep(f"{link.source} -> {link.to}", link.metadata)
        if not link.source.node_id:
            self._initial.append(InitialSpec(port=sink, value=untagged(link.data, sink)))
            return
        source = self._port(link.source, False)
        try:
            self._connect(source, sink)
        except SchemaMismatch:
            name = self._name(f"to_{_plain(sink)}", self._design.topology.members)
            self._add(name, "compute", {"expression": "value"})
            self.changes.append(f"{name}: added, to convert the values of {source} for {sink}")
            self._connect(source, f"{name}.in")
            self._connect(f"{name}.out", sink)

    def _connect(self, source: str, sink: str) -> None:
        try:
            self._design.connect(ConnectionSpec(source=source, sink=sink))
        except WiringError:
            self._design.connect(
                ConnectionSpec(source=source, sink=sink, flow=FlowPolicy(overflow="drop_newest"))
            )
            self.changes.append(
                f"{source} -> {sink}: closes a cycle, so it drops and counts events when it is full"
            )

    def _port(self, end: End, is_input: bool) -> str:
        """Return the full name of the port for one of reflow."""
        if end.node_id not in self._names:
            raise unknown("process", end.node_id, islice(self._names, 100))
        name = self._names[end.node_id]
        old = self._fold(end.port)
        if not is_input and (name, old) in self._adapters:
            return self._adapt(name, old)
        member = self._design.topology.members[name]
        component = self._components.get(name)
        ports = {self._fold(own): own for own in (member.inputs if is_input else member.outputs)}
        candidates = [
            component.port(old) if component else _plain(old),
            f"{_plain(old)}_out",
            (INPUTS if is_input else OUTPUTS).get(old, ""),
        ]
        if is_input and component is not None and component.template in ("random", "now", "read_file"):
            candidates.append("trigger")
        own = next((ports[candidate] for candidate in candidates if candidate in ports), None)
        if own is None:
            raise no_equivalent(f"the port {end}")
        if own != end.port:
            self.changes.append(f"{name}: the port {end.port} is now {own}")
        return f"{name}.{own}"

    def _ends(self) -> Iterator[tuple[End, bool]]:
        for link in self._export.connections:
            yield from ((link.source, False), (link.to, True))
        yield from ((end, True) for end in self._export.inports.values())
        yield from ((end, False) for end in self._export.outports.values())

    # Types

    def _types(self) -> dict[str, dict[str, dict[str, Any]]]:
        """Return the types of generic ports by actor.

        Ports of reflow take any value, so JSON is used if inference fails.
        """
        topology = self._design.topology
        generics = topology.generics
        members = [(name, topology.members[name]) for name in topology.in_order()]
        with contextlib.suppress(SchemaMismatch, EncodeError):
            schemas = generics.choose(members)
            for event in self._initial:
                _check_value(event, schemas[event.port])
            return {}
        wanted: list[tuple[str, Any]] = [
            (event.port, bytes) for event in self._initial if isinstance(event.value, bytes)
        ]
        wanted += [(f"{name}.{own}", Any) for name, member in members for own in member.ports]
        types: dict[str, dict[str, dict[str, Any]]] = {}
        for port, kind in wanted:
            with contextlib.suppress(SchemaMismatch):
                if generics.known(port) is None:
                    generics.fix(port, schema_of(kind))
                    name, _, own = port.partition(".")
                    types.setdefault(name, {})[own] = schema_of(kind).descriptor()
        schemas = generics.choose(members)
        events = self._initial
        self._initial = []
        for event in events:
            with self._trying(f"initial event -> {event.port}"):
                _check_value(event, schemas[event.port])
                self._initial.append(event)
        return types

    # Names and the report

    def _fold(self, port: str) -> str:
        return port if self._export.case_sensitive else port.lower()

    def _name(self, old: str, taken: Container[str]) -> str:
        name = _plain(old)
        while name in taken:
            name = f"{_plain(old)}_{next(self._numbers)}"
        if name != old:
            self.changes.append(f"{old:.200}: is now called {name}")
        return name

    def _keep(self, about: str, metadata: Mapping[str, Any] | None) -> None:
        if metadata:
            self._design.properties.setdefault("reflow_metadata", {})[about] = metadata
            self.changes.append(
                f"{about}: without effect, and kept in the properties: {', '.join(metadata):.200}"
            )

    @contextlib.contextmanager
    def _trying(self, what: str) -> Generator[None]:
        try:
            yield
        except (WiringError, SchemaMismatch, EncodeError) as error:
            install = f"; {error.fix}" if error.fix.startswith("install ") else ""
            self._refused.append(f"{what:.200}: {error.what}{install}")


def _only_starts(link: Connection) -> bool:
    return not link.source.node_id and not isinstance(untagged(link.data, str(link.to)), dict)


def _plain(name: str) -> str:
    return re.sub(r"[^A-Za-z0-9_-]", "_", name[:48]) or "_"


def _check_value(event: InitialSpec, schema: Schema[Any]) -> None:
    if isinstance(event.value, bytes) and schema.kind != "bytes":
        raise EncodeError(f"{event.port} does not take bytes", route=event.port, schema=schema.name)
    schema.encode(value_from(event.value, schema, event.port), event.port)
