"""Writing on another node: who may, in which order, what is answered, and what an attacker gets."""

import asyncio
import contextlib
import json
import time
from pathlib import Path
from typing import Any, cast

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.open_broker import wide_open
from mesh.tests.support.waiting import until
from mesh.tests.support.writing_lamp import LAMP, WAIT_S, allow, writing
from meshfold.consensus import Fence, Token
from meshfold.core import Address, Event, Schema, route
from meshfold.core.errors import (
    ConfigError,
    EncodeError,
    Fenced,
    FrameRejected,
    GrantDenied,
    SchemaMismatch,
    TooLarge,
    TransportTimeout,
    WiringError,
)
from meshfold.core.ports import Message
from meshfold.mesh import Node
from meshfold.security import Capability, Caveat, CaveatKind
from meshfold_core.durations import unbounded_ns
from meshfold_core.model.registry import Action
from meshfold_mesh.member.enrolment import AuthorityFolder, identity_of
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.grants import GRANT_ISSUE, IssueGrant
from meshfold_mesh.protocol.records import Write
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.rpc.write_client import OWNER_SHARE
from meshfold_mesh.rpc.write_server import WriteServer
from meshfold_ops.cli import app as cli
from meshfold_security import Identity

pytestmark = pytest.mark.slow

OPEN = route("edge", "valve", "open", schema=Schema.bool(), plane="write", variant="request")


async def led(node: Node, name: str) -> Token:
    """Lead an election for a moment; the token that was won."""
    election = node.election(name)
    token = (await election.campaign()).token
    await election.resign()
    return token


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_what_a_device_says_comes_back_and_the_owner_alone_publishes(mesh: LocalMesh) -> None:
    wish = route("panel", "ui", "wish", schema=Schema.str())
    async with writing(mesh) as (edge, panel, shadow):
        shadow.device(lambda value: min(value, 0.8))
        cause = panel.bridge.graph.publish(wish, "brighter")
        panel.bridge.share(wish)
        answer = await panel.request(LAMP.request, 0.9, timeout=WAIT_S, parents=[cause], correlation="job-3")
        assert (answer.owner, answer.state, answer.value) == ("edge", "reported", 0.8)
        request = edge.bridge.graph.latest(LAMP.request)
        assert request is not None
        assert (request.id, request.value, request.correlation) == (answer.write, 0.9, "job-3")
        assert request.producer == bytes.fromhex(edge.id)
        effective = edge.bridge.graph.latest(LAMP.effective)
        assert effective is not None and effective.value == 0.8
        tree = await panel.diagnostics.why(effective.id)
        while tree.causes:
            (tree,) = tree.causes
        assert (tree.event, tree.node) == (cause.id, "panel")


async def test_an_acknowledgement_and_a_refusal_are_told_apart(mesh: LocalMesh) -> None:
    async with writing(mesh) as (edge, panel, shadow):

        def decide(event: Event[float]) -> None:
            shadow.acknowledge(event, accepted=event.value <= 1.0)

        with edge.bridge.graph.observe(LAMP.request, decide):
            assert (await panel.request(LAMP.request, 0.5, timeout=WAIT_S)).state == "acknowledged"
            assert (await panel.request(LAMP.request, 7.0, timeout=WAIT_S)).state == "refused"


async def test_a_request_that_no_device_answers_was_taken(mesh: LocalMesh) -> None:
    async with writing(mesh) as (edge, _, _):
        answer = await edge.request(LAMP.request, 0.5, timeout=0.1)
        assert (answer.owner, answer.state) == ("edge", "taken")
        desired = edge.bridge.graph.latest(LAMP.desired)
        assert desired is not None and answer.write in desired.parents


async def test_requests_of_one_writer_are_taken_in_their_order(mesh: LocalMesh) -> None:
    seen: list[float] = []
    async with writing(mesh) as (edge, panel, shadow):
        shadow.device(lambda value: value)
        edge.bridge.graph.observe(LAMP.request, lambda event: seen.append(event.value))
        wanted = [index / 64 for index in range(60)]
        answers = await asyncio.gather(
            *(panel.request(LAMP.request, value, timeout=WAIT_S) for value in wanted)
        )
        assert seen == wanted
        assert len({answer.write for answer in answers}) == len(wanted)
        assert edge.bridge.share(LAMP.request).counters["writes"] == {"taken": 60, "refused": {}}


@pytest.mark.real_server("the server's own permissions")
async def test_without_a_grant_neither_side_lets_it_through(mesh: LocalMesh) -> None:
    async with writing(mesh) as (edge, _, _), mesh.node("outsider", granted=False) as outsider:
        with pytest.raises(GrantDenied, match="WRITE_REQUEST"):
            await outsider.request(LAMP.request, 1.0)
    async with writing(mesh) as (edge, panel, _):
        # One that skips its own check: the login lets it through for nothing but the lamp,
        # the owner for nothing at all.
        await edge.bridge.share(OPEN).ready(WAIT_S)
        parts_of(edge).trust.book.set_policy(parts_of(edge).trust.book.policy)
        real = parts_of(edge).trust.book.require

        def require(principal: bytes, action: Action, address: Address, what: str = "") -> Any:
            return real(principal, action, OPEN.addr)

        parts_of(edge).trust.book.require = require  # type: ignore[method-assign]
        with pytest.raises(GrantDenied, match="WRITE_REQUEST"):
            await panel.request(LAMP.request, 1.0, timeout=WAIT_S)
        assert edge.bridge.graph.latest(LAMP.request) is None
        assert edge.bridge.share(LAMP.request).counters["writes"] == {
            "taken": 0,
            "refused": {"security.grant_denied": 1},
        }
        assert parts_of(edge).diagnostics.refusals.denials == 1


async def test_a_budget_is_kept_by_the_owner(mesh: LocalMesh) -> None:
    limit = Caveat(CaveatKind.BYTES_PER_S, (4,))
    async with writing(mesh, limit) as (edge, panel, _):
        with pytest.raises(FrameRejected) as caught:
            await panel.request(LAMP.request, 1.0, timeout=WAIT_S)
        assert caught.value.reason == "limit"
        assert edge.bridge.graph.latest(LAMP.request) is None


async def test_a_replayed_altered_or_misplaced_request_writes_nothing(mesh: LocalMesh) -> None:
    seen: list[Message] = []
    async with writing(mesh) as (edge, panel, shadow):
        shadow.device(lambda value: value)
        await edge.bridge.share(OPEN).ready(WAIT_S)
        hostile = wide_open(mesh)
        await hostile.connect()
        try:
            await hostile.subscribe("mf.*.w.>", seen.append)
            await panel.request(LAMP.request, 0.25, timeout=WAIT_S)
            await until(lambda: seen)
            (frame,) = seen
            before = sum(parts_of(edge).diagnostics.refusals.rejected.values())
            await hostile.publish(frame.subject, frame.data)
            altered = bytearray(frame.data)
            altered[-70] ^= 1
            await hostile.publish(frame.subject, bytes(altered))
            await hostile.publish(frame.subject.replace(LAMP.request.address, OPEN.address), frame.data)
            await hostile.publish(
                parts_of(edge).connection.subjects.node("q", parts_of(edge).me.identity.tag), frame.data
            )
            await hostile.publish(frame.subject, b"\x00")
            await until(lambda: sum(parts_of(edge).diagnostics.refusals.rejected.values()) == before + 5)
            assert parts_of(edge).diagnostics.refusals.rejected["replay"] >= 1
            assert edge.bridge.graph.flow.published(LAMP.request) == 1
            assert edge.bridge.graph.flow.published(OPEN) == 0
            assert (await panel.request(LAMP.request, 0.5, timeout=WAIT_S)).state == "reported"
        finally:
            await hostile.close()


async def test_the_owner_has_its_part_of_the_time_that_is_left_when_it_is_found(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[Write] = []
    async with writing(mesh) as (edge, panel, shadow):
        shadow.device(lambda value: value)
        take = WriteServer.take

        def noting(served: WriteServer, writer: Identity, write: Write) -> object:
            asked.append(write)
            return take(served, writer, write)

        monkeypatch.setattr(WriteServer, "take", noting)
        await edge.bridge.share(LAMP.request).close()
        # Until a heartbeat says that it is closed, and while it is, the writer goes on to look for an owner.
        await until(lambda: parts_of(panel).clients.writes._owners(LAMP.request) == [])
        begun_s = time.monotonic()
        request = asyncio.ensure_future(panel.request(LAMP.request, 0.5, timeout=WAIT_S))
        await asyncio.sleep(0)
        passed_s = time.monotonic() - begun_s
        edge.bridge.share(LAMP.request)
        assert (await request).state == "reported"
    (write,) = asked
    assert write.wait_s <= (WAIT_S - passed_s) * OWNER_SHARE


@pytest.mark.soak_variants
@pytest.mark.parametrize("time_ns", [2**63, -(2**63) - 1, 2**64 - 1])
async def test_a_time_beyond_64_bits_is_refused_on_both_sides_and_nothing_is_taken(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, time_ns: int
) -> None:
    async with writing(mesh) as (edge, panel, shadow):
        with pytest.raises(WiringError, match="time is out of range"):
            await panel.request(LAMP.request, 0.5, time=time_ns)
        if time_ns < 0:
            return  # MessagePack cannot encode it, so no sender can.
        # One that skips its own check, as only an attacker does.
        monkeypatch.setattr("meshfold_mesh.node.node.instant_ns", unbounded_ns)
        before = parts_of(edge).diagnostics.refusals.rejected["decode"]
        with pytest.raises(TransportTimeout):
            await panel.request(LAMP.request, 0.5, time=time_ns, timeout=1.0)
        await until(lambda: parts_of(edge).diagnostics.refusals.rejected["decode"] > before)
        assert parts_of(edge).diagnostics.refusals.rejected["decode"] == before + 1
        assert edge.bridge.share(LAMP.request).counters["writes"] == {"taken": 0, "refused": {}}
        with edge.bridge.graph.observe(LAMP.request, lambda event: shadow.acknowledge(event, accepted=True)):
            assert (
                await panel.request(LAMP.request, 0.5, time=2**63 - 1, timeout=WAIT_S)
            ).state == "acknowledged"


async def test_a_fence_refuses_a_former_leader_and_whoever_brings_no_token(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(OPEN, fence=Fence(tmp_path / "fence")).ready(WAIT_S)
        with pytest.raises(WiringError, match="already shared"):
            edge.bridge.share(OPEN, fence=Fence(tmp_path / "other"))
        old, new = [await led(hub, "valves") for _ in range(2)]
        async with mesh.node("operator") as operator:
            await allow(mesh, operator, "hub", OPEN.address)
            await until(
                lambda: (
                    parts_of(hub)
                    .trust.book.decide(parts_of(hub).me.identity.tag, Action.WRITE_REQUEST, OPEN.addr)
                    .allowed
                )
            )
        assert (await hub.request(OPEN, True, timeout=WAIT_S, token=old)).state == "taken"
        assert (await hub.request(OPEN, False, timeout=WAIT_S, token=new)).state == "taken"
        with pytest.raises(Fenced, match="too old"):
            await hub.request(OPEN, True, timeout=WAIT_S, token=old)
        with pytest.raises(Fenced, match="no token"):
            await hub.request(OPEN, True, timeout=WAIT_S)
        assert edge.bridge.graph.flow.published(OPEN) == 2
        with pytest.raises(WiringError, match="does not accept write requests"):
            edge.bridge.share(route("edge", "a", "b", schema=Schema.int()), fence=Fence(tmp_path / "fence"))


async def test_a_token_that_the_writer_did_not_win_writes_nothing_and_locks_nobody_out(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    fence = Fence(tmp_path / "fence")
    async with writing(mesh) as (edge, panel, _), mesh.node("operator") as operator:
        await edge.bridge.share(OPEN, fence=fence).ready(WAIT_S)
        await allow(mesh, operator, "panel", OPEN.address)
        await until(
            lambda: (
                parts_of(panel)
                .trust.book.decide(parts_of(panel).me.identity.tag, Action.WRITE_REQUEST, OPEN.addr)
                .allowed
            )
        )
        true = await led(panel, "valves")
        others = await led(edge, "valves")
        made_up = (
            Token("valves", others.number + 1000),
            Token("valves", 2**64),
            Token("valves", others.number + 1000, true.proof),
            Token("pumps", true.number, true.proof),
            Token("valves", true.number, bytes(72)),
            # Won, but by another node, whose number everyone can see.
            others,
        )
        for token in made_up:
            with pytest.raises(FrameRejected) as caught:
                await panel.request(OPEN, True, timeout=WAIT_S, token=token)
            assert caught.value.reason == "fence", token
        assert fence.highest("valves") is None and edge.bridge.graph.latest(OPEN) is None
        assert (await panel.request(OPEN, True, timeout=WAIT_S, token=true)).state == "taken"
        assert fence.highest("valves") == true


async def test_what_cannot_be_asked_says_why(mesh: LocalMesh) -> None:
    async with writing(mesh) as (edge, panel, _):
        with pytest.raises(WiringError, match="does not accept write requests"):
            await panel.request(LAMP.desired, 1.0)
        with pytest.raises(EncodeError):
            await panel.request(cast(Any, LAMP.request), "bright")
        with pytest.raises(WiringError, match="no fence"):
            await panel.request(LAMP.request, 1.0, timeout=WAIT_S, token=Token("x", 1))
        other = route("edge", "lamp", "brightness", schema=Schema.bool(), plane="write", variant="request")
        with pytest.raises(SchemaMismatch):
            await panel.request(other, True, timeout=WAIT_S)
        text = route("edge", "lamp", "brightness", schema=Schema.str(), plane="write", variant="request")
        with pytest.raises(TooLarge):
            await panel.request(text, "x" * 600_000)
        with pytest.raises(TransportTimeout, match="no node that answered shares"):
            await panel.request(LAMP.request, 1.0, timeout=0.2, node="hub")
        await edge.bridge.share(LAMP.request).close()
        with pytest.raises(TransportTimeout):
            await panel.request(LAMP.request, 1.0, timeout=1.0)
        assert edge.bridge.graph.latest(LAMP.request) is None


async def test_two_owners_of_one_route_are_told_apart_by_name(mesh: LocalMesh) -> None:
    shared = route("pair", "valve", "open", schema=Schema.bool(), plane="write", variant="request")
    assert mesh.context is not None and mesh.context.authority_dir is not None
    async with (
        mesh.node("hub") as hub,
        mesh.node("operator") as operator,
        contextlib.AsyncExitStack() as stack,
    ):
        await hub.admin.query_all(REPORT, ReportQuery())
        owners = []
        for name in ("left", "right"):
            async with mesh.node(name):
                pass
            now_ms = time.time_ns() // 1_000_000
            grant = AuthorityFolder.open(mesh.context.authority_dir).issuer.issue_grant(
                identity_of(mesh.context, name).node_pub,
                (Capability(Action.OWN, shared.address),),
                not_before_ms=now_ms,
                not_after_ms=now_ms + 3_600_000,
                policy_epoch=0,
                depth_left=0,
            )
            await operator.admin.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")
            owners.append(await stack.enter_async_context(mesh.node(name)))
        for owner in owners:
            await owner.bridge.share(shared).ready(WAIT_S)
        await allow(mesh, operator, "hub", shared.address)
        await until(lambda: len(parts_of(hub).clients.writes._owners(shared)) == 2)
        await until(
            lambda: (
                parts_of(hub)
                .trust.book.decide(parts_of(hub).me.identity.tag, Action.WRITE_REQUEST, shared.addr)
                .allowed
            )
        )
        with pytest.raises(ConfigError, match="left, right"):
            await hub.request(shared, True, timeout=WAIT_S)
        answer = await hub.request(shared, True, timeout=WAIT_S, node="right")
        assert answer.owner == "right"
        assert [owner.bridge.graph.flow.published(shared) for owner in owners] == [0, 1]
        assert sum(parts_of(owners[0]).diagnostics.refusals.rejected.values()) == 0


@pytest.mark.real_server("blocking calls in real threads")
def test_the_command_asks_the_owner_and_prints_what_became_of_it(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def meshfold(*words: str) -> tuple[int, str]:
        monkeypatch.setattr("sys.argv", ["meshfold", *words])
        with pytest.raises(SystemExit) as ended:
            cli.run()
        return int(ended.value.code or 0), capsys.readouterr().out

    with mesh.node("hub"), mesh.node("edge") as edge:
        device = edge.bridge.graph.writes.bind(LAMP).device(lambda value: value)
        edge.bridge.share(LAMP.request).ready(WAIT_S).result()
        asked = ("route", "publish", LAMP.request.address, "0.5", "--json")
        assert meshfold(*asked)[0] == 3
        assert edge.bridge.graph.latest(LAMP.request) is None
        issue = ("grant", "issue", "operator", LAMP.request.address, "--action", "WRITE_REQUEST")
        assert meshfold(*issue)[0] == 0
        code, out = meshfold(*asked)
        request = edge.bridge.graph.latest(LAMP.request)
        assert code == 0 and request is not None
        row = {"event": request.id, "state": "reported", "owner": "edge", "value": "0.5"}
        assert json.loads(out) == {
            "route": LAMP.request.text,
            "events": [request.id],
            "writes": [row],
        }
        device.close()
        code, out = meshfold(*asked)
        assert (code, json.loads(out)["writes"][0]["state"]) == (1, "taken")
