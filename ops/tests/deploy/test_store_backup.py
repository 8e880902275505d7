"""`meshfold store backup` and `restore` carry the events of a single NATS server over into a cluster."""

import asyncio
import io
import json
import os
import threading
from pathlib import Path

import pytest

from benchmarks.cluster import clustered, stream_info
from mesh.tests.support.store_faults import MIB, confirmed, state_of
from mesh.tests.support.storing import BLOBS, COUNTS, POLL_S, restart_server, store, values
from mesh.tests.support.waiting import WAIT_S, insist, until
from meshfold.mesh import LocalMesh, Node
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.store import DURABLE_STORE
from meshfold_ops.cli.app import run_command
from meshfold_ops.deploy.store_backup import restore_store

pytestmark = pytest.mark.slow


async def store_command(mesh: LocalMesh, *words: str) -> int:
    return await asyncio.to_thread(run_command, ["store", *words, f"--context={mesh.state_dir}/context.json"])


async def assign_stream(mesh: LocalMesh, route: str) -> None:
    (rules := mesh.state_dir / "streams.toml").write_text(f'[streams]\nfleet = ["{route}"]')
    words = ["rules", "apply", str(rules), f"--context={mesh.state_dir}/context.json"]
    assert await asyncio.to_thread(run_command, words) == 0


async def has_counts(hub: Node, *, stored: int, lost: int) -> None:
    async with asyncio.timeout(WAIT_S):
        while True:
            state = await insist(lambda: state_of(hub, COUNTS))
            if state.events >= stored and state.lost_events == lost:
                return
            await asyncio.sleep(POLL_S)


async def test_a_backup_carries_the_events_of_a_stopped_producer_into_a_cluster(
    mesh: LocalMesh, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "store.backup"
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await assign_stream(mesh, BLOBS.text)
        shared = edge.bridge.share(COUNTS)
        await store(edge, shared, range(20))
        # More than the server sends without a reply.
        await store(edge, edge.bridge.share(BLOBS), [os.urandom(MIB // 2) for _ in range(20)])
        await confirmed(shared)
        assert await store_command(mesh, "backup", str(file)) == 0
        assert await store_command(mesh, "restore", str(file), "--yes") == 2
        assert "still has the stream" in capsys.readouterr().err

    with clustered(mesh, keeps_folder=True):
        # The server looks for its old stream only once, and not while it applies a request of a voter.
        await until(lambda: "orphaned stream" in (mesh.state_dir / "server" / "log").read_text())
        async with mesh.node("hub") as hub:
            await has_counts(hub, stored=0, lost=20)
            (cut_off := tmp_path / "cut-off").write_bytes(file.read_bytes()[:-300])
            assert await store_command(mesh, "restore", str(cut_off), "--yes") != 0
            assert (await state_of(hub, COUNTS)).lost_events == 20
            assert await store_command(mesh, "restore", str(file), "--yes") == 0, capsys.readouterr().err
            await has_counts(hub, stored=20, lost=0)
            # Each query reads from a random replica.
            assert [len(await hub.history(COUNTS)) for _ in range(8)] == [20] * 8
            assert (await stream_info(hub))["config"]["num_replicas"] == 3
            async with mesh.node("edge") as edge:
                await store(edge, edge.bridge.share(COUNTS), [20])
            past = await hub.history(COUNTS)
            assert (values(past), past.gaps) == (list(range(21)), ())
            assert len(await hub.history(BLOBS)) == 20


async def test_the_voters_know_of_a_restore_when_the_command_returns(
    mesh: LocalMesh, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = str(tmp_path / "store.backup")
    async with mesh.node("hub") as hub:
        async with mesh.node("edge") as edge:
            await store(edge, edge.bridge.share(COUNTS), range(20))
        assert await store_command(mesh, "backup", file, "--json") == 0
        saved = json.loads(capsys.readouterr().out)
        restart_server(mesh)
        await has_counts(hub, stored=0, lost=20)
        assert await store_command(mesh, "restore", file, "--yes", "--json") == 0
        assert json.loads(capsys.readouterr().out) == saved != {"messages": 0}
        past = await hub.history(COUNTS)
        assert (len(past), past.gaps) == (20, ())


async def test_a_restore_replaces_only_the_stream_that_was_lost(
    mesh: LocalMesh, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = str(tmp_path / "store.backup")
    async with mesh.node("hub") as hub:
        await assign_stream(mesh, COUNTS.text)
        async with mesh.node("edge") as edge:
            await store(edge, edge.bridge.share(COUNTS), range(20))
            await store(edge, blobs := edge.bridge.share(BLOBS), [b"before"])
            assert await store_command(mesh, "backup", file) == 0
            await store(edge, blobs, [b"after"])
        name = (await hub.admin.query(DURABLE_STORE, NOTHING)).other_streams["fleet"].stream
        await hub.diagnostics.transport.request(f"$JS.API.STREAM.DELETE.{name}", b"", timeout_s=WAIT_S)
        await has_counts(hub, stored=0, lost=20)
        assert await store_command(mesh, "restore", file, "--yes") == 0
        assert "still has the stream default" in capsys.readouterr().err
        assert len(await hub.history(COUNTS)) == 20
        assert len(await hub.history(BLOBS)) == 2


class StallingFile(io.BytesIO):
    """Its first chunk takes longer to read than the server waits for one."""

    has_stalled = False

    def read(self, size: int | None = -1, /) -> bytes:
        if not self.has_stalled:
            self.has_stalled = True
            threading.Event().wait(6)
        return super().read(size)


async def test_a_restore_repeats_an_upload_that_the_server_has_abandoned(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    file = tmp_path / "store.backup"
    async with mesh.node("hub") as hub:
        async with mesh.node("edge") as edge:
            await store(edge, edge.bridge.share(COUNTS), range(20))
        assert await store_command(mesh, "backup", str(file)) == 0
        restart_server(mesh)
        await has_counts(hub, stored=0, lost=20)
        await asyncio.to_thread(
            asyncio.run, restore_store(hub.admin.context, StallingFile(file.read_bytes()), ["default"])
        )
        await has_counts(hub, stored=20, lost=0)
