"""The control log from any node: linearizable, granted by owner, watched over restarts of the voter,
never applied twice.
"""

import asyncio

import pytest

from mesh.tests.support.node_parts import control_of, parts_of
from meshfold.core.errors import GrantDenied, TooLarge, TransportTimeout, WiringError
from meshfold.core.ports import Change
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.call import NOTHING, Call
from meshfold_mesh.protocol.control_log import LOG_SUBMIT, LOG_USAGE, LogCommand, OwnerUsage, WatchLog
from meshfold_mesh.protocol.records import VALUE_BYTES_MAX
from meshfold_mesh.rpc import control_log
from meshfold_mesh.voter import log_handlers
from meshfold_ops.cli import app as cli

pytestmark = pytest.mark.slow

WAIT_S = 60.0


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_a_node_writes_its_own_keys_and_everyone_reads_them(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("operator") as operator:
        log = edge.control_log
        first = await log.put("app/edge/mode", b"auto")
        assert await log.compare_and_set("app/edge/mode", b"manual", first - 1) is None
        second = await log.compare_and_set("app/edge/mode", b"manual", first)
        assert second is not None and second > first
        found = await operator.control_log.get("app/edge/mode")
        assert found is not None and (found.value, found.version) == (b"manual", second)
        await log.delete("app/edge/mode")
        assert await operator.control_log.get("app/edge/mode") is None
        assert await log.get("app/edge/never") is None
        status = operator.control_log.status()
        assert status.group == "control" and status.voters == ("hub",)


async def test_what_was_not_granted_is_refused_and_the_meshs_own_keys_are_not_for_applications(
    mesh: LocalMesh,
) -> None:
    async with (
        mesh.node("hub"),
        mesh.node("edge") as edge,
        mesh.node("outsider", granted=False) as outsider,
        mesh.node("operator") as operator,
    ):
        with pytest.raises(GrantDenied, match="OWN"):
            await edge.control_log.put("app/hub/mode", b"x")
        with pytest.raises(GrantDenied):
            await outsider.control_log.get("app/edge/mode")
        with pytest.raises(GrantDenied, match="KEY_ADMIN|operator"):
            await edge.control_log.get("policy")
        with pytest.raises(GrantDenied):
            await edge.control_log.snapshot("")
        for key in ("policy", "grant/00", "app/", "app/edge", ""):
            with pytest.raises(WiringError):
                await operator.control_log.put(key, b"x")
        assert any(key.startswith("grant/") for key in await operator.control_log.snapshot(""))


async def test_a_member_cannot_write_many_keys_with_one_command(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        command = LogCommand(op="PUT_MANY", key="app/edge/", value=b"no map", version=0, id=bytes(8))
        with pytest.raises(WiringError, match="no operation"):
            await parts_of(edge).voter_client.ask(LOG_SUBMIT, command)


async def test_a_change_whose_answer_was_lost_is_applied_once(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        # The voter writes this entry once in the background, which could fall between the two below.
        await control_of(hub).policy_store.root_age_ms()
        voters = parts_of(edge).voter_client
        ask = voters.ask
        lost = [2]

        async def lossy[RequestT, ResponseT](call: Call[RequestT, ResponseT], request: RequestT) -> ResponseT:
            answer = await ask(call, request)
            if lost[0] > 0:
                lost[0] -= 1
                raise TransportTimeout("lost on the way back", timeout_s=call.timeout_s)
            return answer

        monkeypatch.setattr(voters, "ask", lossy)
        seen: list[Change] = []
        index = await edge.control_log.put("app/edge/count", b"1")
        assert lost == [0]
        async for change in edge.control_log.watch("app/edge/", after=0):
            seen.append(change)
            break
        assert seen == [Change(index, "app/edge/count", b"1")]
        assert (await edge.control_log.put("app/edge/count", b"2")) == index + 1


async def test_a_watch_is_gap_free_over_a_restart_of_the_voter(mesh: LocalMesh) -> None:
    hub = mesh.node("hub")
    await hub.__aenter__()
    async with mesh.node("edge") as edge:
        seen: list[bytes | None] = []

        async def follow() -> None:
            async for change in edge.control_log.watch("app/edge/"):
                seen.append(change.value)
                if len(seen) == 6:
                    return

        following = asyncio.ensure_future(follow())
        for at in range(3):
            await edge.control_log.put("app/edge/x", bytes([at]))
        await hub.__aexit__(None, None, None)
        async with mesh.node("hub"):
            for at in range(3, 6):
                await edge.control_log.put("app/edge/x", bytes([at]))
            await asyncio.wait_for(following, WAIT_S)
    assert seen == [bytes([at]) for at in range(6)]


async def test_a_watch_that_is_held_ends_with_its_log(mesh: LocalMesh) -> None:
    """Waiting for the growth of a log that ended returns at once:
    a loop around it would hold the event loop for ever.
    """
    async with mesh.node("hub") as hub:
        control = parts_of(hub).voter.control
        assert control is not None
        asked = WatchLog("app/hub/", after=2**40)
        held = asyncio.ensure_future(control.log_handlers.watch(parts_of(hub).me.identity, asked))
        await asyncio.sleep(0)
        control.log.state.end()
        assert (await held).changes == []


async def test_snapshots_and_watches_come_in_pages(mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_handlers, "PAGE_ITEMS_MAX", 3)
    monkeypatch.setattr(log_handlers, "PAGE_BYTES_MAX", 50)
    async with mesh.node("hub"), mesh.node("edge") as edge:
        log = edge.control_log
        expected = {}
        for at in range(10):
            expected[f"app/edge/{at}"] = bytes([at]) * (60 if at % 4 == 0 else 5)
            await log.put(f"app/edge/{at}", expected[f"app/edge/{at}"])
        found = await log.snapshot("app/edge/")
        assert {key: saved.value for key, saved in found.items()} == expected
        seen: dict[str, bytes | None] = {}
        async with asyncio.timeout(WAIT_S):
            async for change in log.watch("app/edge/"):
                seen[change.key] = change.value
                if len(seen) == 10:
                    break
        assert seen == expected


async def test_a_value_that_does_not_fit_is_refused_before_it_travels(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        whole = bytes(VALUE_BYTES_MAX)
        await edge.control_log.put("app/edge/large", whole)
        found = await edge.control_log.get("app/edge/large")
        assert found is not None and found.value == whole
        with pytest.raises(TooLarge):
            await edge.control_log.put("app/edge/large", whole + b"x")


async def test_without_a_voter_a_call_ends_in_a_timeout(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_log, "CALL_S", 0.2)
    hub = mesh.node("hub")
    await hub.__aenter__()
    async with mesh.node("edge") as edge:
        await hub.__aexit__(None, None, None)
        with pytest.raises(TransportTimeout):
            await edge.control_log.put("app/edge/x", b"1")


@pytest.mark.real_server("blocking calls in real threads")
def test_the_synchronous_form_reads_and_writes(mesh: LocalMesh) -> None:
    with mesh.node("hub"), mesh.node("edge") as edge:
        index = edge.control_log.put("app/edge/x", b"1").result(WAIT_S)
        found = edge.control_log.get("app/edge/x").result(WAIT_S)
        assert found is not None and found.version == index


async def test_one_node_cannot_take_the_room_of_others_and_an_administrator_makes_room(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_consensus.storage_quota.OWNER_BYTES_MAX", 1000)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.control_log.put("app/edge/a", bytes(900))
        with pytest.raises(TooLarge, match="edge"):
            await edge.control_log.put("app/edge/b", bytes(900))
        await hub.control_log.put("app/hub/a", bytes(900))
        with pytest.raises(GrantDenied):
            await edge.control_log.delete("app/hub/a")
        usage = await parts_of(operator).voter_client.ask(LOG_USAGE, NOTHING, WAIT_S)
        assert usage.owners == [OwnerUsage(name, 910 - (name == "hub"), keys=1) for name in ("edge", "hub")]
        with pytest.raises(GrantDenied, match="KEY_ADMIN"):
            await parts_of(edge).voter_client.ask_once(LOG_USAGE, NOTHING, WAIT_S)
        await operator.control_log.delete("app/edge/a")
        with pytest.raises(GrantDenied):
            await operator.control_log.put("app/edge/a", b"")
        await edge.control_log.put("app/edge/b", bytes(900))


@pytest.mark.real_server("blocking calls in real threads")
def test_commands_show_and_delete_what_applications_keep(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def meshfold(*words: str) -> tuple[int, str]:
        monkeypatch.setattr("sys.argv", ["meshfold", *words])
        with pytest.raises(SystemExit) as ended:
            cli.run()
        return int(ended.value.code or 0), capsys.readouterr().out

    with mesh.node("hub"), mesh.node("edge") as edge:
        for name in ("a/1", "a/2", "b"):
            edge.control_log.put(f"app/edge/{name}", bytes(1000)).result(WAIT_S)
        assert "3,034 bytes in 3 keys" in meshfold("control", "usage")[1]
        assert "app/edge/a/2 1,000 bytes" in meshfold("control", "ls", "app/edge/")[1]
        assert meshfold("control", "rm", "app/edge/")[0] == 2
        assert meshfold("control", "rm", "app/edge/a/", "--all") == (0, "deleted 2 keys\n")
        assert list(edge.control_log.snapshot("app/edge/").result(WAIT_S)) == ["app/edge/b"]
