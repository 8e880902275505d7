"""Each parameter of each built-in template is edited in a running gateway.

Templates and parameters come from the catalog, and values are found by trying some.
If none is valid for a new parameter, the test fails and names it.
"""

import itertools
import json
import re
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from connectors.tests.support.certificates import Certificates
from connectors.tests.support.running_gateway import running
from meshfold.actors import Effects, Network, Parameter, TemplateInfo, template, templates
from meshfold.core import Graph
from meshfold.core.errors import MeshfoldError
from meshfold.mesh import Node
from meshfold_actors.actor import NativeActor
from meshfold_actors.runtime.installed import InstalledActor
from meshfold_connectors.conformance.harness import Harness, until
from meshfold_connectors.gateway.runner import Gateway
from meshfold_connectors.gateway.state_changes import rebuilt_actors
from meshfold_core.operators.operator import installed_actors
from meshfold_mesh.consumers.pipelines.running.graph_runner import GraphRunner

pytestmark = pytest.mark.slow

#: No timer with so many seconds ends during the test.
LONG = [86_400_000, 96_400_000]
VALUES: list[Any] = [
    *(True, False, 3, 4, 85, 95, 201, -1),
    *(
        "1h",
        "2h",
        "30s",
        "1d",
        "2d",
        "value",
        "other",
        "up",
        "PUT",
        "open",
        "@daily",
        "Asia/Tokyo",
        "UTC",
        "sum",
    ),
    *(["PUT"], [1.5, 2.5], [{"map": "value"}], {"a": "value"}, {"shut": {}}),
]
#: An event for the first input of a native template, by the type of that input. Other types get none.
EVENTS: dict[str, Any] = {
    **dict.fromkeys(("T", "any", "value", "num", "pulse"), 1.0),
    "object": {"x": 0, "y": 0},
    "list": [1],
    "text": "a",
    "text or object": "unknown",
}


class Edit(NamedTuple):
    """An actor whose parameter changes. `ports` has the input that gets an event, before and after."""

    info: TemplateInfo
    parameter: Parameter
    configs: tuple[dict[str, Any], dict[str, Any]]
    ports: tuple[str | None, str | None]


class Catalog:
    """Finds edits. It knows only what cannot be guessed, such as files and addresses."""

    def __init__(self, folder: Path, certificates: Certificates) -> None:
        server = certificates.server
        tls = {"certificate": str(server.cert), "key": str(server.key)}
        copies = {name: shutil.copy(path, f"{path}.copy") for name, path in tls.items()}
        self.effects = Effects(
            files=[folder / "data"],
            http=["127.0.0.1:*"],
            listen=["127.0.0.1:*", "localhost:*"],
            secrets=[
                f"{path}@{host}:*"
                for path in (*tls.values(), *copies.values())
                for host in ("127.0.0.1", "localhost")
            ],
        )
        self._examples: dict[str, dict[str, Any]] = {
            "join": {"by_key": False},
            "read_file": {"path": f"{folder}/data/a"},
            "write_file": {"path": f"{folder}/data/a"},
            "http_request": {"url": "http://127.0.0.1:1/a"},
            "http_listen": {"listen": "127.0.0.1:0", **tls},
        }
        #: for the parameters that the example of their template does not use
        self._other_examples: dict[str, dict[str, Any]] = {
            "convert.do": {"do": "upper"},
            "convert.path": {"do": "field", "path": "a"},
            "convert.value": {"do": "set", "path": "a", "value": 1},
            "window.origin": {"every": "1d", "aggregate": "mean"},
            "window.zone": {"every": "1d", "aggregate": "mean"},
            "window.expire": {"size": 3, "aggregate": "mean"},
            "window.full_only": {"size": 3, "aggregate": "mean"},
            "join.keys_max": {},
            "lookup_join.wait": {"missing": "wait"},
        }
        self._values: dict[str, list[Any]] = {
            "path": [f"{folder}/data/b"],
            "url": ["http://127.0.0.1:1/b"],
            "origin": ["06:00"],
            "listen": ["localhost:0"],
            "fields": [{"value": "value"}],
            "time": ["event_time", "event_time + 1"],
            **{name: [path] for name, path in copies.items()},
        }

    def _inputs(self, name: str, config: dict[str, Any]) -> list[str] | None:
        """Return the inputs of an actor, or None if its parameters are not valid."""
        with Graph() as graph:
            net = Network(graph, "trial", effects=self.effects)
            try:
                net.add("it", template(name, **config))
                if not issubclass(template(name).kind, NativeActor):
                    actor = template(name).kind()
                    actor.effects = self.effects
                    actor.config = vars(type(actor))["Config"](**config)
                    actor.check_effects()
            except MeshfoldError:
                return None
            return list(net.actors()[0].inputs)

    def edits(self, info: TemplateInfo, parameter: Parameter) -> Iterator[Edit]:
        """Yield an edit from the example, which may leave the parameter unset,
        and one between two further values.
        """
        timers = [own for own in info.parameters if own.type.startswith("Seconds") or own.name == "seconds"]
        example = info.example | self._examples.get(info.name, {})
        example = self._other_examples.get(f"{info.name}.{parameter.name}", example)
        example |= {own.name: LONG[0] for own in timers if own.name in example or own.default}
        values = [*re.findall(r"'(\w+)'", parameter.type), *self._values.get(parameter.name, ()), *VALUES]
        # Some parameters exclude another one.
        for left_out in (None, *example):
            base = {name: given for name, given in example.items() if name != left_out}
            present = base.get(parameter.name, parameter.default)
            others = (value for value in (LONG if parameter in timers else values) if value != present)
            configs = itertools.chain([base], (base | {parameter.name: value} for value in others))
            tried = ((config, self._inputs(info.name, config)) for config in configs)
            valid = list(itertools.islice(((own, ports) for own, ports in tried if ports is not None), 3))
            if len(valid) > 1:
                break
        else:
            pytest.fail(f"no value is valid for {info.name}.{parameter.name}: add one to VALUES")
        is_state = parameter.name in info.state_parameters
        for (before, inputs), (after, new_inputs) in itertools.pairwise(valid[:2] if is_state else valid):
            # Events cannot wait for an input that the edit removes.
            is_fed = info.native and inputs and (inputs == new_inputs or is_state)
            yield Edit(
                info, parameter, (before, after), (inputs[0], new_inputs[0]) if is_fed else (None, None)
            )


def write(file: Path, edits: dict[str, Edit], edited: Sequence[str]) -> None:
    actors: dict[str, Any] = {}
    initial: list[dict[str, Any]] = []
    for name, edit in edits.items():
        version = int(name in edited)
        actors[name] = {"use": edit.info.name, "config": edit.configs[version]}
        event = (
            {"id": 1} if edit.info.name == "dedupe" else EVENTS.get(next(iter(edit.info.inputs.values()), ""))
        )
        if edit.ports[version] and event is not None:
            initial.append({"port": f"{name}.{edit.ports[version]}", "value": event})
    file.write_text(
        json.dumps({"format": "meshfold-network/1", "name": "all", "actors": actors, "initial": initial})
    )


def actors_graph(node: Node) -> Graph:
    return node._running().consumer_runtime.graph("all/main")


def gauges(node: Node) -> set[tuple[str, str, int]]:
    """Return what the actors hold, such as keys and waiting events."""
    stages = [(info.name, stage) for info in actors_graph(node).operators() for stage in info.stages]
    return {(name, gauge, count) for name, stage in stages for gauge, count in stage.gauges.items() if count}


async def until_it_runs(gateway: Gateway, nodes: list[Node], file: Path) -> None:
    """Wait until the installed actors are those of the file, and that is saved."""
    wanted = {name: actor["config"] for name, actor in json.loads(file.read_text())["actors"].items()}
    refusal = gateway.refusal

    def runs() -> bool:
        assert gateway.refusal in (None, refusal)
        saved = None if gateway._saved is None else gateway._saved.load()
        return saved is not None and saved.data == file.read_bytes() and gateway.refusal is None

    await until(runs)
    assert {
        actor.name: actor.member.spec.config
        for actor in installed_actors(actors_graph(nodes[-1]))
        if isinstance(actor, InstalledActor)
    } == wanted
    # The consumer delivers the initial events after it has started.
    (runner,) = nodes[-1]._running().consumer_runtime.consumers.runners()
    assert isinstance(runner, GraphRunner)
    await until(lambda: not runner.task.has_work())
    await until(lambda: not nodes[-1].bridge.graph.problems.open())


async def test_each_parameter_of_each_template_is_applied_with_the_state_kept_or_rebuilt(
    bench: Harness, tmp_path: Path, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("CHECK_S", "SETTLE_S"):
        monkeypatch.setattr(f"meshfold_connectors.gateway.runner.{name}", 0.02)
    catalog = Catalog(tmp_path, certificates)
    edits = {
        f"{info.name}-{parameter.name}-{number}": edit
        for info in templates()
        for parameter in info.parameters
        for number, edit in enumerate(catalog.edits(info, parameter))
    }
    rebuilt = {
        name: edit for name, edit in edits.items() if edit.parameter.name in edit.info.state_parameters
    }
    applied = [name for name in edits if name not in rebuilt]
    file = tmp_path / "all.json"
    write(file, edits, ())
    async with running(bench, file, catalog.effects) as (gateway, nodes):
        await until_it_runs(gateway, nodes, file)
        first = gateway.plan
        write(file, edits, list(rebuilt))
        await until_it_runs(gateway, nodes, file)
        # A merge has a state only while events wait in it.
        assert rebuilt_actors(first, gateway.plan) == sorted(name for name in rebuilt if "merge" not in name)
        (runner,) = nodes[-1]._running().consumer_runtime.consumers.runners()
        await until(lambda: runner.counters.get("states_dropped"))

        write(file, edits, ())
        await until_it_runs(gateway, nodes, file)
        held = gauges(nodes[-1])
        holding = {name.removeprefix("all/").partition("-")[0] for name, _, _ in held}
        assert holding >= {
            "min_max",
            "collect",
            "debounce",
            "delay",
            "hysteresis",
            "join",
            "machine",
            "window",
        }
        write(file, edits, applied)
        await until_it_runs(gateway, nodes, file)
        assert held - gauges(nodes[-1]) == set()

    write(file, edits, ())
    async with running(bench, file, catalog.effects) as (gateway, nodes):
        await until_it_runs(gateway, nodes, file)
        assert held - gauges(nodes[-1]) == set()
