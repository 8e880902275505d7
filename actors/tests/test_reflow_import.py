"""Importing graphs of reflow. `reflow_kiln.json` was exported by reflow 0.2.9."""

import json
from pathlib import Path
from typing import Any

import pytest

from actors.tests.reflow_exports import CASES, KILN, export, single
from meshfold.actors import Effects, Network, actor, templates
from meshfold.core.errors import WiringError
from meshfold_actors.reflow.components import COMPONENTS


def outputs(net: Network, *ports: str) -> list[list[Any]]:
    with net:
        streams = [net.graph.stream(net.route(port)) for port in ports]
        net.start()
        assert net.drain(60)
        assert [event.error for event in net.events(0) if event.kind == "failed"] == []
        return [[event.value for event in stream.blocking(0)] for stream in streams]


@pytest.mark.covers("R32")
def test_an_export_of_20_actors_runs_after_import(tmp_path: Path) -> None:
    net = Network.from_reflow(KILN)
    assert len(json.loads(KILN)["processes"]) == 20
    assert {
        "wait: tpl_delay is now delay(seconds=0.005)",
        "armed: tpl_gate is now gate(paired=true)",
        "hot: the port true-out is now yes",
        "shift: without effect, and kept in the properties: x, y",
    } <= set(net.import_report)
    assert (
        net.describe().groups == {"conversion": ("scale", "shift", "tidy")}
        and net.properties["name"] == "kiln"
    )
    net.save(tmp_path / "kiln.toml")
    for one in (net, Network.load(tmp_path / "kiln.toml")):
        fahrenheit, load, burner, faulty = outputs(one, "fahrenheit", "load", "burner", "faulty")
        assert (fahrenheit, load, burner[-1]) == ([113.9], [0.5], "off")
        assert faulty == [{"value": {"celsius": -273}, "index": 0}]


@pytest.mark.covers("R42")
def test_every_template_has_its_component_and_a_case() -> None:
    # reflow has no counterpart of `gather` and `decode`, or of the operators on streams.
    assert sorted(one.template for one in COMPONENTS.values()) == sorted(
        info.name
        for info in templates()
        if info.name not in ("gather", "decode") and info.group != "operators"
    )
    assert {case[0] for case in CASES} == set(COMPONENTS)


@pytest.mark.parametrize("case", CASES, ids=[case[0] for case in CASES])
@pytest.mark.covers("R32")
def test_a_component_keeps_its_meaning(case: Any) -> None:
    net = Network.from_reflow(single(*case[:4]))
    assert not [change for change in net.import_report if "without effect" in change]
    if case[4] is not None:
        assert outputs(net, "result") == [case[4]]


@pytest.mark.parametrize(
    ("tag", "data", "value"),
    [
        ("Integer", 2**62, 2**62),
        ("Float", 1, 1.0),
        ("String", "a", "a"),
        ("Boolean", False, False),
        ("Bytes", [0, 255], b"\0\xff"),
        ("Array", [1, "a"], [1, "a"]),
        ("Object", {"type": "Flow"}, {"type": "Flow"}),
        ("Flow", None, True),
        ("Error", "no", "no"),
    ],
)
@pytest.mark.covers("R16")
def test_tagged_values_become_plain_values(tag: str, data: Any, value: Any) -> None:
    net = Network.from_reflow(single("passthrough", {}, {"input": {"type": tag, "data": data}}, "output"))
    assert repr(outputs(net, "result")) == repr([[value]])


@pytest.mark.covers("R32")
def test_what_has_no_equivalent_is_listed_or_becomes_a_placeholder(tmp_path: Path) -> None:
    script = {"dataOperations": [{"operations": [{"type": "filter", "filterExpression": "item.a > 1"}]}]}
    processes = {"a": ("tpl_ik_solver", {}), "b": ("tpl_data_operations", script), "c": ("tpl_map", {})}
    text = export(processes, [("a stream", "b data"), ("c other", "a stream")], {"a stream": 1})
    with pytest.raises(WiringError, match=r"3 parts.*tpl_ik_solver.*JavaScript \(filterExpression.*c.other"):
        Network.from_reflow(text)
    net = Network.from_reflow(text, partial=True)
    assert sum(change.startswith("not imported") for change in net.import_report) == 3
    net.save(tmp_path / "partial.json")
    with Network.load(tmp_path / "partial.json") as loaded:
        loaded.start()
        assert "tpl_ik_solver" in next(event.error for event in loaded.events(60) if event.kind == "failed")


@actor
def half(number: int) -> int:
    return number // 2


@pytest.mark.covers("R32")
def test_own_actors_cycles_names_and_case() -> None:
    more = ("tpl_if_branch", {"condition_type": "greater_than", "value": 1})
    given: Any = (
        {"g/n": ("mine", {}), "g.n": more},
        [("g/n OUT", "g.n Data"), ("g.n true-out", "g/n number")],
        {"g/n number": 16},
    )
    net = Network.from_reflow(export(*given), actors={"mine": half})
    assert any("closes a cycle" in change for change in net.import_report)
    assert outputs(net, "g_n.out", "g_n_2.no") == [[8, 4, 2, 1], [1]]
    with pytest.raises(WiringError, match="Data"):
        Network.from_reflow(export(*given, caseSensitive=True), actors={"mine": half})


@pytest.mark.covers("R32")
def test_values_of_different_types_can_meet_at_one_port() -> None:
    processes = {
        "a": ("tpl_split", {}),
        "b": ("tpl_regex_matcher", {"pattern": "x"}),
        "c": ("tpl_passthrough", {}),
    }
    text = export(
        processes, [("a count", "c input"), ("b matched", "c input")], {"a input": [7, 8], "b input": "x"}
    )
    assert sorted(map(repr, *outputs(Network.from_reflow(text), "c.out"), strict=True)) == ["2", "True"]


@pytest.mark.covers("R32")
def test_an_error_port_gets_the_reason_of_every_failure(tmp_path: Path) -> None:
    for text, port, reason in (
        (single("json_parser", {}, {}, "error"), "n.in", "not valid JSON"),
        (
            single("file_load", {"path": str(tmp_path / "none")}, {}, "error"),
            "n.trigger",
            "FileNotFoundError",
        ),
    ):
        Network.from_reflow(text).save(tmp_path / "net.toml")
        with Network.load(tmp_path / "net.toml", effects=Effects(files=[tmp_path])) as net:
            errors = net.graph.stream(net.route("result"))
            net.start()
            for _ in range(3):
                net.publish(port, "{")
            assert net.drain(60) and net.redrive("n") == 0
            assert [reason in event.value for event in errors.blocking(0)] == [True] * 3
