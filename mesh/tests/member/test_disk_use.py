"""What a node writes to its disk, where, and how often; and whose folder it is."""

import asyncio
import contextlib
import os
import shutil
import traceback
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.arriving import LEVEL, arrives
from mesh.tests.support.logins import joined
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.sealed_routes import VAULT, signed
from mesh.tests.support.shreddable import make_shreddable
from mesh.tests.support.voting import NAMES, WAIT_S, Voters
from mesh.tests.support.waiting import until
from meshfold.consensus import Fence
from meshfold.core.errors import ConfigError
from meshfold.mesh import Node
from meshfold_core.model.registry import Action
from meshfold_mesh.base.files import FileWriter
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.grants import GRANT_ISSUE, GRANT_REVOKE, IssueGrant, RevokeGrant
from meshfold_mesh.protocol.keys import KEY_ROTATE, KEY_SHRED, RotateKey, ShredKey
from meshfold_mesh.protocol.members import MEMBER_RETIRE, RetireMember
from meshfold_security import NodeKeys

pytestmark = [pytest.mark.slow, pytest.mark.real_server("real disk writes")]


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Where a thread with a running event loop waited for a disk."""
    real = os.fsync
    written_paths = list[str]()

    def fsync(file: Any) -> None:
        with contextlib.suppress(RuntimeError):
            asyncio.get_running_loop()
            stack = traceback.extract_stack(limit=12)[:-1]
            written_paths.append(" < ".join(f"{Path(f.filename).name}:{f.lineno}" for f in reversed(stack)))
        real(file)

    monkeypatch.setattr(os, "fsync", fsync)
    return written_paths


async def shredded_and_revoked(mesh: LocalMesh, hub: Node, edge: Node) -> None:
    """Have the voters change everything that is kept on disk: grants, epochs, keys, members."""
    async with await asyncio.to_thread(mesh.node, "operator") as operator:
        await changed(mesh, operator, hub, edge)


async def changed(mesh: LocalMesh, operator: Node, hub: Node, edge: Node) -> None:
    """The same, by an operator that is here."""
    ask = parts_of(operator).voter_client.ask
    await make_shreddable(operator, VAULT)
    await edge.bridge.share(VAULT).ready(WAIT_S)
    await hub.bridge.read(VAULT).ready(WAIT_S)
    await ask(KEY_ROTATE, RotateKey(">"), WAIT_S)
    shredding = (await ask(KEY_SHRED, ShredKey(VAULT.address, epoch=1), WAIT_S)).change
    assert set(shredding.confirmed) >= {"hub", "edge"} and not shredding.unconfirmed
    grant = signed(mesh, "outsider", LEVEL.address, Action.META_READ)
    await ask(GRANT_ISSUE, IssueGrant(grant.raw), WAIT_S)
    await ask(GRANT_REVOKE, RevokeGrant(grant.hash.hex()), WAIT_S)
    await ask(MEMBER_RETIRE, RetireMember("outsider"), WAIT_S)
    await until(lambda: parts_of(edge).trust.policy_epoch == parts_of(hub).trust.policy_epoch)


async def test_no_node_waits_for_its_disk_in_the_event_loop(
    mesh: LocalMesh, tmp_path: Path, synced: list[str]
) -> None:
    hub, edge = [await asyncio.to_thread(mesh.node, name) for name in ("hub", "edge")]
    outsider = await asyncio.to_thread(mesh.node, "outsider", granted=False)
    async with hub:
        folder = (await joined(mesh, tmp_path / "guest", (int(Action.META_READ), LEVEL.address))).path
        guest = await asyncio.to_thread(lambda: Node.open(state_dir=folder))
        async with edge, outsider, guest:
            await edge.bridge.share(LEVEL).ready(WAIT_S)
            await hub.bridge.read(LEVEL).ready(WAIT_S)
            await arrives(edge, hub, 1)
            async with edge.election("line-7").lead(barrier=[Fence(folder / "fence")]):
                pass
            await shredded_and_revoked(mesh, hub, edge)
    # Once more, with what was left on disk.
    async with await asyncio.to_thread(mesh.node, "hub"), await asyncio.to_thread(mesh.node, "edge"):
        pass
    assert synced == []


async def test_a_node_that_ended_between_its_new_wrapping_key_and_the_word_of_it_starts_again(
    mesh: LocalMesh,
) -> None:
    async with mesh.node("hub"):
        async with mesh.node("edge"):
            pass
        await asyncio.to_thread(NodeKeys.load(mesh.state_dir / "nodes" / "edge").rotate_wrap)
        async with mesh.node("edge") as edge:
            assert parts_of(edge).me.wrap_record


async def test_no_voter_waits_for_its_disk_in_the_event_loop(three: LocalMesh, synced: list[str]) -> None:
    voters = Voters(three)
    for name in NAMES:
        # Its papers are made here, before there is a node.
        await asyncio.to_thread(three.node, name)
    async with asyncio.timeout(WAIT_S):
        await voters.start(*NAMES)
    async with await asyncio.to_thread(three.node, "edge") as edge:
        async with await asyncio.to_thread(three.node, "outsider", granted=False):
            await shredded_and_revoked(three, voters.nodes["hub"], edge)
        leader = await voters.leader()
        await voters.stop(leader)
        await voters.leader()
    await voters.stop(*list(voters.nodes))
    assert synced == []


async def test_an_idle_node_writes_nothing(mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    written = list[str]()
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        tags = {parts_of(node).me.identity.tag: parts_of(node) for node in (hub, edge)}
        await until(lambda: bool(parts_of(edge).presence.clock_check.offsets))
        for session in tags.values():
            await session.diagnostics.audit.flush()
        monkeypatch.setattr(os, "fsync", lambda file: written.append(traceback.format_stack(limit=5)[0]))

        def heartbeats() -> int:
            last = parts_of(hub).trust.directory.last(parts_of(edge).me.identity.tag)
            assert last is not None
            return last.counter

        # The voter writes for a moment after the start, to record that the nodes have appeared.
        for _ in range(5):
            written.clear()
            enough = heartbeats() + 5
            await until(lambda enough=enough: heartbeats() >= enough)
            await parts_of(edge).diagnostics.audit.flush()
            if not written:
                break
        assert written == []


async def test_a_node_does_not_start_in_the_folder_of_another(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        async with mesh.node("edge"):
            pass
        async with mesh.node("outsider", granted=False):
            pass
        nodes = mesh.state_dir / "nodes"
        shutil.copy(nodes / "outsider" / "start", nodes / "edge" / "start")
        with pytest.raises(ConfigError, match="state of another node"):
            async with mesh.node("edge"):
                pass
        assert parts_of(hub).sealing.opener.starts.fenced == {}


def test_of_one_file_the_newest_content_is_written_and_a_failure_is_told(tmp_path: Path) -> None:
    failed = list[Path]()
    writer = FileWriter(lambda path, error: failed.append(path) if error is not None else None)
    for number in range(100):
        writer.put(tmp_path / "one", b"%d" % number)
    writer.put(tmp_path / "missing" / "two", b"")
    writer.close()
    assert (tmp_path / "one").read_bytes() == b"99"
    assert failed == [tmp_path / "missing" / "two"]


async def test_a_file_that_could_not_be_written_is_written_when_the_disk_is_well_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.base.files.RETRY_S", 0.01)
    told = list[bool]()
    writer = FileWriter(lambda path, error: told.append(error is None))
    folder = tmp_path / "away"
    writer.put(folder / "one", b"1")
    await until(lambda: len(told) > 1)
    assert not any(told)
    folder.mkdir()
    await until(lambda: told[-1])
    assert (folder / "one").read_bytes() == b"1"
    writer.close()
