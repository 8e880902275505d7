"""What `status` calls a problem: each once, with its node, and only as long as it lasts."""

import asyncio
import errno
from pathlib import Path

import pytest

from mesh.tests.support.lying import command
from mesh.tests.support.node_parts import control_of, parts_of, silent_at
from mesh.tests.support.reporting import found_at, told_by
from mesh.tests.support.separate_folders import founded
from mesh.tests.support.voting import WAIT_S
from mesh.tests.support.waiting import until
from meshfold.core import Schema, route
from meshfold.core.errors import TransportTimeout
from meshfold.mesh import Node
from meshfold_core.model.problems import PROBLEMS_MAX
from meshfold_mesh.node.apps.runner import run_node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.members import MEMBER_RETIRE, RetireMember
from meshfold_mesh.protocol.problem import LISTED_MAX, ProblemKind
from meshfold_ops.cli.node_run import _with_traceback

pytestmark = pytest.mark.slow


async def test_a_disk_that_was_full_is_no_problem_once_there_is_room(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.member.audit_log.WRITE_S", 0.01)
    async with mesh.node("hub") as hub:
        audit = parts_of(hub).diagnostics.audit
        write = parts_of(hub).diagnostics.audit._append

        def full(data: bytes) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

        monkeypatch.setattr(audit, "_append", full)
        audit.record("", "test", "", True, "")
        await until(lambda: bool(parts_of(hub).diagnostics.problems.lines()))
        assert await told_by(hub) == ["hub: the audit log cannot be written: No space left on device"]
        monkeypatch.setattr(audit, "_append", write)
        await until(lambda: not parts_of(hub).diagnostics.problems.lines())
        assert await told_by(hub) == []


async def test_voters_that_did_not_answer_are_one_problem_and_none_once_they_do(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        credentials = parts_of(edge).presence.credentials
        ask = parts_of(edge).presence.credentials._ask_keys
        asked = list[int]()

        async def nobody(_: float) -> dict[str, object]:
            asked.append(1)
            raise TransportTimeout(f"no answer within 0.99{len(asked)} s")

        monkeypatch.setattr(credentials, "_ask_keys", nobody)
        for times in (1, 2, 3):
            credentials.refresh_soon()
            await until(lambda: len(asked) >= times and bool(parts_of(edge).diagnostics.problems.lines()))  # noqa: B023
        assert len(await told_by(edge)) == 1
        monkeypatch.setattr(credentials, "_ask_keys", ask)
        credentials.refresh_soon()
        await until(lambda: not parts_of(edge).diagnostics.problems.lines())


async def test_a_node_that_nobody_hears_is_missing_in_every_answer_and_leaves_nothing_unknown_when_it_is_back(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    level = route("edge", "tank", "level", schema=Schema.float())
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(level).ready(WAIT_S)
        await hub.bridge.read(level).ready(WAIT_S)
        edge.bridge.graph.publish(level, 1.0)
        await until(lambda: hub.bridge.read(level).counters["delivered"] == 1)

        def tail() -> int:
            return sum(row.unknown_tail for row in parts_of(hub).bridges.incoming[level.address].flow("hub"))

        def nothing(*_: object, **__: object) -> None:
            """The way out of the edge is cut; what is sent to it arrives."""

        with monkeypatch.context() as cut:
            cut.setattr(parts_of(edge).connection.transport, "send", nothing)
            await until(lambda: silent_at(hub) == ["edge"])
            flow = await operator.diagnostics.audit_flow()
            assert flow.silent == ["edge: it fell silent"] and flow.routes[0].silent
            assert tail() > 0
            assert any("edge is silent" in problem for problem in await told_by(hub))
        await until(lambda: tail() == 0)
        assert (await operator.diagnostics.audit_flow()).silent == []
        assert await told_by(hub) == []


async def test_a_voter_whose_log_cannot_be_written_is_named(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub:
        monkeypatch.setattr(control_of(hub).log, "disk_trouble", lambda: "the disk takes nothing")
        assert await told_by(hub) == [
            "voter hub is not participating: the disk takes nothing; make room, or replace the disk"
        ]


async def test_status_ends_with_1_while_there_is_a_problem_and_sends_nobody_to_itself(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.presence.credentials.KEYS_ASK_S", 0.2)
    hub = mesh.node("hub")
    await hub.__aenter__()
    async with mesh.node("edge") as edge:
        assert (await command(mesh, "status")).code == 0
        await hub.__aexit__(None, None, None)
        parts_of(edge).presence.credentials.refresh_soon()
        await until(lambda: bool(parts_of(edge).diagnostics.problems.lines()))
        assert not any("meshfold status" in one for one in await told_by(edge))
        async with mesh.node("hub") as again:
            parts_of(edge).presence.credentials.refresh_soon()
            await until(lambda: not parts_of(edge).diagnostics.problems.lines())
            parts_of(again).diagnostics.problems.report("test", "somebody has to act")
            done = await command(mesh, "status")
            assert done.code == 1 and "problem: hub: somebody has to act" in done.out
            parts_of(again).diagnostics.problems.clear("test")
            assert (await command(mesh, "status")).code == 0


async def test_problems_are_bounded(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        for number in range(PROBLEMS_MAX + 5):
            parts_of(hub).diagnostics.problems.report(str(number), f"problem {number}")
        told = await told_by(hub)
        assert (len(told), told[0]) == (LISTED_MAX + 2, "hub: problem 5")
        assert told[-2] == f"hub: {PROBLEMS_MAX - LISTED_MAX} more problems of the kind `node` are not listed"
        assert told[-1].startswith("hub: 5 reports of problems of the kind `node` were dropped")


async def test_a_member_that_does_not_return_after_a_restart_of_all_voters_is_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.voter.members.expected_members.RETURN_S", 0.0)
    async with founded(tmp_path, "hub") as machines:
        await machines.join("done", "late", "lost")
        keys = {
            name: f"expected/{parts_of(machine_node).me.identity.tag.hex()}"
            for name, machine_node in machines.nodes.items()
        }

        def expected() -> set[str]:
            return {name for name, key in keys.items() if key in machines.control("hub").log.state.values} - {
                "hub"
            }

        await until(lambda: expected() == {"done", "late", "lost"})
        await machines.stop("done")
        await until(lambda: expected() == {"late", "lost"})
        for name in ("hub", "late", "lost"):
            await machines.stop(name)
        await machines.start("hub")
        hub = machines.nodes["hub"]
        assert silent_at(hub) == ["late", "lost"]
        await machines.start("late")
        await until(lambda: silent_at(hub) == ["lost"])
        assert any("lost is silent" in problem for problem in await told_by(hub))
        async with machines.operator() as operator:
            assert "lost: it fell silent" in (await operator.diagnostics.audit_flow()).silent
            await parts_of(operator).voter_client.ask(MEMBER_RETIRE, RetireMember("lost"), WAIT_S)
        await until(lambda: expected() == {"late"} and not silent_at(hub))


async def test_a_reader_is_not_shown_as_the_owner_of_a_route(mesh: LocalMesh) -> None:
    level = route("edge", "tank", "level", schema=Schema.float())
    async with mesh.node("hub") as hub:
        hub.bridge.read(level)
        shown = (await command(mesh, "route", "show", level.text, "--json")).document
        assert shown["node"] is None and "published" not in shown and list(shown["readers"]) == ["hub"]


async def test_a_reader_that_has_heard_no_producer_is_listed(mesh: LocalMesh) -> None:
    level = route("edge", "tank", "level", schema=Schema.int())
    async with mesh.node("hub") as hub:
        hub.bridge.read(level)
        (row,) = (await command(mesh, "route", "top", "--json")).document["routes"]
        assert (row["route"], row["reader"]) == (level.text, "hub")
        assert "no producer seen" in (await command(mesh, "status", "--flow")).out


async def test_a_node_whose_app_has_failed_is_missed_and_the_voter_says_why(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def app(node: Node, stop: asyncio.Event) -> None:
        await until(lambda: parts_of(hub).trust.directory.alive(parts_of(node).me.identity.tag))
        raise FileNotFoundError("no device")

    monkeypatch.setattr(asyncio.get_running_loop(), "add_signal_handler", lambda *_: None)
    async with mesh.node("hub") as hub:
        with pytest.raises(RuntimeError, match="the app failed: no device"):
            await run_node(mesh.node("edge"), _with_traceback(app))
        await until(lambda: silent_at(hub) == ["edge"])
        assert "edge has failed and stopped: its app: RuntimeError: the app failed" in str(await told_by(hub))


async def test_an_operator_that_raises_is_logged_and_doctor_warns(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("meshfold_mesh.node.failure_log.CHECK_S", 0.01)
    level, ratio = (route("hub", "tank", name, schema=Schema.float()) for name in ("level", "ratio"))
    async with mesh.node("hub") as hub:
        hub.bridge.graph.pipe(level).map(lambda value: value / 0).into(ratio)
        hub.bridge.graph.publish_many(level, [1.0, 2.0])
        await until(lambda: "hub, failure 2: " in caplog.text)
        hub.bridge.graph.publish(level, 3.0)
        assert "3 at hub" in await found_at(hub, ProblemKind.FAILURES)
    assert caplog.text.count("ZeroDivisionError") == 1
