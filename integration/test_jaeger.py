"""Traces that cover two nodes in different processes, as a real Jaeger shows them."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.jaeger import JaegerServer, JaegerSpan
from integration.machines import Machine
from mesh.tests.support.linked_total import SPAN_NAMES, total_and_reading
from meshfold.testing import SimulatedMesh, simulate
from meshfold_mesh.node.local_mesh import LocalMesh

pytestmark = pytest.mark.deploy

APP = Path(__file__).with_name("tracing_app.py")
RUN_S = 120.0


@pytest.fixture
def jaeger(tmp_path: Path) -> Iterator[JaegerServer]:
    """A running Jaeger."""
    with JaegerServer(tmp_path) as running:
        yield running


@pytest.fixture
def events(jaeger: JaegerServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str]]:
    """The (event id, trace id) of the published event, of the event derived from it,
    and of an event with two causes.
    """
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    environment = {**os.environ, "OTEL_EXPORTER_OTLP_ENDPOINT": jaeger.otlp_url}
    command = [sys.executable, str(APP)]
    with LocalMesh(tmp_path / "state"):
        hub = subprocess.Popen(
            [*command, "hub"], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        try:
            assert hub.stdout is not None
            assert hub.stdout.readline() == "ready\n"
            edge = subprocess.run(
                [*command, "edge"],
                env=environment,
                capture_output=True,
                text=True,
                timeout=RUN_S,
                check=False,
            )
            assert edge.returncode == 0, edge.stderr
            hub.communicate(timeout=RUN_S)
            assert hub.returncode == 0
        finally:
            hub.kill()
            hub.communicate()
    lines = [tuple(line.split()) for line in edge.stdout.splitlines()]
    return [(event, trace) for event, trace in lines]


def whole(jaeger: JaegerServer, trace: str, spans: int) -> list[JaegerSpan]:
    """Return the trace as soon as it has this many spans."""

    def found() -> list[JaegerSpan]:
        seen = jaeger.trace(trace)
        return seen if len(seen) >= spans else []

    result: list[JaegerSpan] = jaeger.wait(found, f"{spans} spans of {trace}")
    return result


def named(spans: list[JaegerSpan]) -> dict[str, JaegerSpan]:
    return {f"{span.service}: {span.name}": span for span in spans}


def test_one_trace_spans_edge_and_hub_with_right_parents_and_is_found_by_event_id(
    jaeger: JaegerServer, events: list[tuple[str, str]]
) -> None:
    published, derived, _ = events
    assert published[1] == derived[1]
    by_name = named(whole(jaeger, published[1], 9))
    assert set(by_name) == {
        "edge: publish edge/thermal/raw",
        "edge: send edge/thermal/raw",
        "hub: process edge/thermal/raw",
        "hub: map halve",
        "hub: pipe hub/thermal/mean",
        "hub: send hub/thermal/mean",
        "edge: process hub/thermal/mean",
        "nats: forward edge/thermal/raw",
        "nats: forward hub/thermal/mean",
    }
    parents = {
        "nats: forward edge/thermal/raw": "edge: send edge/thermal/raw",
        "nats: forward hub/thermal/mean": "hub: send hub/thermal/mean",
        "edge: publish edge/thermal/raw": None,
        "edge: send edge/thermal/raw": "edge: publish edge/thermal/raw",
        "hub: process edge/thermal/raw": "edge: publish edge/thermal/raw",
        "hub: pipe hub/thermal/mean": "hub: process edge/thermal/raw",
        "hub: send hub/thermal/mean": "hub: pipe hub/thermal/mean",
        "edge: process hub/thermal/mean": "hub: pipe hub/thermal/mean",
    }
    for name, parent in parents.items():
        wanted = () if parent is None else ((published[1], by_name[parent].span),)
        assert by_name[name].parents == wanted, name
        assert by_name[name].links == (), name
    for event in (published, derived):
        for service in ("edge", "hub"):
            (found,) = jaeger.find(service, meshfold_event_id=event[0])
            assert {span.trace for span in found} == {published[1]}
    assert jaeger.find("hub", meshfold_event_id="a" * 52) == []
    assert by_name["hub: process edge/thermal/raw"].tags["meshfold.principal"] == "edge"
    assert by_name["edge: publish edge/thermal/raw"].tags["span.kind"] == "producer"
    assert by_name["hub: process edge/thermal/raw"].tags["span.kind"] == "consumer"


def test_what_is_made_of_two_traces_is_a_new_one_that_links_both(
    jaeger: JaegerServer, events: list[tuple[str, str]]
) -> None:
    published, _, joined = events
    assert joined[1] != published[1]
    root = named(whole(jaeger, joined[1], 3))["hub: publish hub/thermal/worst"]
    assert root.parents == ()
    processed = named(jaeger.trace(published[1]))["hub: process edge/thermal/raw"]
    assert (processed.trace, processed.span) in root.links
    assert len(root.links) == 2


def test_three_nodes_export_over_grpc_and_nothing_arrives_before_it_was_sent(
    jaeger: JaegerServer, tmp_path: Path
) -> None:
    environ = {
        "OTEL_EXPORTER_OTLP_ENDPOINT": jaeger.grpc_url,
        "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc",
        "MESHFOLD_JAEGER": jaeger.query_url,
    }

    def complete() -> list[list[JaegerSpan]]:
        traces = jaeger.find("node-3", meshfold_route="edge/host/cpu")
        return [spans for spans in traces if {one.instance for one in spans} >= {"edge", "hub", "node-3"}]

    machine = Machine(tmp_path / "machine", environ=environ)
    try:
        machine.start_meshfold("up", "--nodes", "3")
        traces = jaeger.wait(complete, "a trace of three nodes")
        for spans in traces:
            sent = [
                one.start_us for one in spans if one.name in ("publish edge/host/cpu", "send edge/host/cpu")
            ]
            assert all(one.start_us >= max(sent) for one in spans if one.name == "process edge/host/cpu")
        root = traces[0][0]
        why = machine.ask("why", root.tags["meshfold.event.id"])
        assert why["trace_url"] == f"{jaeger.query_url}/trace/{root.trace}"
    finally:
        machine.stop()


def test_jaeger_shows_a_failed_step_a_slow_step_and_the_reading_behind_an_unsampled_alarm(
    jaeger: JaegerServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(tmp_path / "machine", environ={"OTEL_EXPORTER_OTLP_ENDPOINT": jaeger.otlp_url})
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(machine.folder / "contexts"))
    with LocalMesh(tmp_path / "state") as mesh, mesh.node("hub"):
        app = machine.run(sys.executable, str(APP.with_name("incidents_app.py")))
        assert app.returncode == 0, app.stderr
        events = json.loads(app.stdout)
        why = machine.ask("why", events["alarm"], "--export", "--values")
    causes = whole(jaeger, why["exported_trace"], 6)
    step = "map look_up_weight"

    (failed,) = jaeger.find("office", error="true")
    assert {span.tags["meshfold.event.id"] for span in failed} == {events["failed"]}
    assert [span.tags["error.type"] for span in failed if span.name == step] == ["ValueError"] * 3
    assert named(failed)["office: dead letter line/boxes/label"].tags["meshfold.device"] == "scanner-2"
    assert "smudged" not in repr(failed)

    (slow,) = (
        spans
        for spans in jaeger.find("office", operation=step, min_duration="400ms")
        if spans[0].trace != failed[0].trace
    )
    assert named(slow)[f"office: {step}"].tags["meshfold.event.id"] == events["slow"]
    assert "office: wait store line/boxes/label" in named(slow)

    assert jaeger.trace(why["trace"]) == []
    by_name = {span.name: span for span in causes}
    reading = by_name["line/oven/celsius = 900.0"]
    mean = by_name["office/oven/mean = 375.0"]
    assert reading.tags["meshfold.event.id"] == events["reading"]
    assert reading.parents == ((mean.trace, mean.span),)
    assert mean.parents == ((mean.trace, by_name["office/oven/too-hot = true"].span),)

    for spans in (failed, slow, causes):
        assert len({span.span for span in spans}) == len(spans)
        assert [(span.name, span.warnings) for span in jaeger.trace(spans[0].trace) if span.warnings] == []


def test_why_exports_one_trace_from_a_total_at_the_centre_to_a_reading_at_an_edge(
    jaeger: JaegerServer,
) -> None:
    async def export(centre: SimulatedMesh) -> tuple[str, str]:
        total, reading = await total_and_reading(centre)
        why = await centre.command(f"why {total} --otlp {jaeger.otlp_url} --values --json")
        return why.json["exported_trace"], reading

    trace, reading = simulate(export)
    by_name = {span.name: span for span in whole(jaeger, trace, len(SPAN_NAMES))}
    first, second, mean, total = (by_name[name] for name in SPAN_NAMES)
    assert first.parents == second.parents == ((trace, mean.span),)
    assert (mean.parents, total.parents) == (((trace, total.span),), ())
    assert (second.tags["meshfold.event.id"], second.tags["meshfold.node"]) == (reading, "edge@ship")
    assert not any(span.warnings for span in by_name.values())
