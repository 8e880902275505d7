"""One encrypted mesh on real NATS servers, with each part of the product that a first run depends on."""

import asyncio
from pathlib import Path

import pytest

import meshfold as mf
from mesh.tests.support.failover import collect, worker
from mesh.tests.support.killing import killed
from mesh.tests.support.linking import arrivals, connect, end, relay_server, site
from mesh.tests.support.otlp_sink import OtlpSink
from mesh.tests.support.storing import eventually, values
from mesh.tests.support.waiting import WAIT_S
from meshfold.core.errors import GrantDenied
from meshfold_mesh.sites import LinkRules

NOTES = mf.route("edge/line/notes", str, retention="7d")
LENGTHS = mf.route("line/notes/length", int, retention="7d")
SECRET = "the recipe of the glaze"
#: A standby takes over after this time.
LEASE_S = 3.0


def add_up_lengths(graph: mf.Graph) -> None:
    graph.pipe(NOTES).scan(lambda total, note: total + len(note), 0).into(LENGTHS)


def stored_bytes(folder: Path) -> bytes:
    """Return all that the NATS server of a mesh has stored."""
    return b"".join(path.read_bytes() for path in (folder / "server").rglob("*.blk"))


async def test_a_mesh_encrypts_denies_a_read_fails_over_crosses_a_link_and_exports_a_trace(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    monkeypatch.setattr("meshfold_mesh.node.startup.ALONE_S", WAIT_S)
    with relay_server(tmp_path) as relay, OtlpSink() as sink:
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", sink.url)
        async with (
            site(tmp_path, "plant") as plant,
            site(tmp_path, "office") as office,
            plant.node("edge") as edge,
            worker(plant, "a") as a,
            worker(plant, "b") as b,
        ):
            # The broker stores the event, but not its text.
            first = await edge.publish(NOTES, SECRET, until="broker")
            stored = stored_bytes(plant.state_dir)
            assert stored and SECRET.encode() not in stored

            async with plant.node("outsider", granted=False) as outsider:
                with pytest.raises(GrantDenied, match="edge/line/notes"):
                    outsider.bridge.read(NOTES)

            pipelines = {
                node: await node.pipeline("line/length", failover=True, lease=LEASE_S)(add_up_lengths).ready()
                for node in (a, b)
            }
            lengths = collect(edge, LENGTHS)

            # One trace follows the event from its producer to the worker.
            def services() -> set[str]:
                return {span.service for span in sink.spans if span.trace == first.trace.hex()}

            await asyncio.to_thread(sink.wait, lambda _: "edge" in services() and services() & {"a", "b"})

            # The standby continues with the state of the node that was killed.
            await eventually(lambda: lengths and any(pipeline.running for pipeline in pipelines.values()))
            await killed(next(node for node, pipeline in pipelines.items() if pipeline.running))
            await edge.publish(NOTES, SECRET)
            await eventually(lambda: len(lengths) >= 2)
            assert values(lengths) == [len(SECRET), 2 * len(SECRET)]

            await connect(plant, office, relay, LinkRules(routes=("read.logical.line.>",), interval_s=0.2))
            async with end(plant), end(office):
                copies = await arrivals(office, 2, LENGTHS, site="plant")
            assert [(copy.id, copy.value) for copy in copies] == [(one.id, one.value) for one in lengths]
