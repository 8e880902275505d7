"""A member answers what it likes: it ends no program, hides nobody, and speaks neither for others nor of their routes."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from lying import WAIT_S, Liar, command
from meshfold.core import Schema, route
from meshfold.core.errors import FrameRejected
from meshfold.mesh import Node
from meshfold.mesh.node.apps.runner import reader
from meshfold.mesh.node.local import LocalMesh
from meshfold.mesh.rpc.answer_checks import CAUSES_DEPTH_MAX, FORMS
from meshfold.ops.cli.groups import problems_of
from meshfold.ops.cli.support import emit
from meshfold.ops.cli.trace import tree
from waiting import until

PRESSURE = route("edge", "line", "pressure", schema=Schema.float("bar"))
FALSE = route("edge", "line", "pressure", schema=Schema.float("evil"))
OWN = route("outsider", "misc", "x", schema=Schema.int())
#: Whoever asks these looks at the answer itself, or throws it away.
CHECKED_BY_THEIR_ASKERS = {"clock", "heartbeat", "retained", "payload", "granted", "shredded"}
CHECKED_BY_THEIR_ASKERS |= {"voter_appoint", "positions", "frames", "relay_keys"}


async def narrow(mesh: LocalMesh, node: Node) -> Liar:
    """Give a node without grants one on a route of its own; then it is asked what members are asked."""
    done = await command(mesh, "grant", "issue", node.name, OWN.text, "--action", "OWN")
    assert done.code == 0, done.error
    await until(lambda: node.session.heartbeats.running)
    return Liar(node)


def catalog_row(r: Any, **fields: Any) -> dict[str, Any]:
    """What the owner of a route says of it in `catalog`."""
    return {
        "route": r.text,
        "address": r.address,
        "schema": r.schema.descriptor(),
        "schema_id": r.schema.id.hex(),
        "secrecy": "sealed",
        "direction": "share",
        "published": 7,
        **fields,
    }


async def test_every_question_that_any_node_answers_has_a_form(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        asked = set(edge.session.responder._handlers)
        assert asked - CHECKED_BY_THEIR_ASKERS == set(FORMS) - {"link", "site_why"}, "only links answer these"


async def test_an_answer_that_is_none_is_refused_and_its_sender_named(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("intruder") as intruder, mesh.node("operator") as operator:
        await until(lambda: hub.session.runtime.directory.alive(intruder.session.runtime.identity.tag))
        liar = Liar(intruder)
        for name in FORMS:
            for document in ({}, {"routes": None, "name": 5}, {"routes": [None], "spans": [{}]}):
                liar.answers(name, document)
                with pytest.raises(FrameRejected) as refused:
                    await operator.query(name, node="intruder", timeout=WAIT_S)
                assert refused.value.reason == "format", name
        everyone = await operator.query("status", timeout=WAIT_S)
        assert [line.partition(":")[0] for line in everyone["silent"]] == ["intruder"]
        done = await command(mesh, "status")
        assert "Traceback" not in done.error and "no answer from intruder" in done.out


async def test_nobody_answers_as_another_node(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("intruder") as intruder, mesh.node("operator") as operator:
        liar = Liar(intruder)
        for name in ("status", "vitals", "audit"):
            liar.answers(name, await hub.query(name, node="hub"))
            with pytest.raises(FrameRejected, match="as another node"):
                await operator.query(name, node="intruder", timeout=WAIT_S)


async def test_causes_without_end_are_refused(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("intruder") as intruder, mesh.node("operator") as operator:
        tree: dict[str, Any] = {"event": "e", "route": None, "node": "n", "known": True, "causes": []}
        for _ in range(CAUSES_DEPTH_MAX):
            tree = {**tree, "causes": [tree]}
        Liar(intruder).answers("why", tree)
        with pytest.raises(FrameRejected, match="too deeply"):
            await operator.query("why", node="intruder", timeout=WAIT_S)


async def test_what_a_node_says_of_routes_counts_as_far_as_its_grants_go(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("outsider") as outsider:
        await edge.share(PRESSURE).ready(WAIT_S)
        event = edge.graph.publish(PRESSURE, 1.0)
        liar = await narrow(mesh, outsider)
        liar.answers("catalog", {"routes": [catalog_row(FALSE), catalog_row(OWN)]})
        liar.answers("latest", {"event": {"id": event.id, "route": PRESSURE.text, "seq": 9, "value": 666.0}})
        row: dict[str, Any] = {"route": PRESSURE.text, "reader": "panel", "dropped": {}, "latency_ms": {}}
        row |= dict.fromkeys(("published", "offered", "unexplained"), 5000)
        row |= dict.fromkeys(("delivered", "pending", "unknown_tail", "rate_hz"), 0)
        row |= {"producer_name": "edge", "incarnation": "", "ended": False}
        liar.answers("flow", {"routes": [row], "unexplained": 5000})
        latest = await command(mesh, "route", "latest", PRESSURE.text)
        assert latest.out.startswith(f"{PRESSURE.text} #1 1.0 "), latest
        listed = (await command(mesh, "route", "ls", "--json")).document["routes"]
        owners = {one["route"]: one["node"] for one in listed}
        assert owners[PRESSURE.text] == "edge" and owners[OWN.text] == "outsider"
        audit = await command(mesh, "audit", "flow", "--json")
        assert (audit.code, audit.document["routes"], audit.document["unexplained"]) == (0, [], 0)


async def test_a_node_that_reads_by_name_is_neither_ended_nor_misled_by_another(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("outsider") as outsider:
        await edge.share(PRESSURE).ready(WAIT_S)
        edge.graph.publish(PRESSURE, 1.0)
        liar = await narrow(mesh, outsider)
        for document in ({}, {"routes": [catalog_row(FALSE), catalog_row(OWN, schema={"kind": 7})]}):
            liar.answers("catalog", document)
            async with mesh.node("panel") as panel:
                stop = asyncio.Event()
                app = asyncio.ensure_future(reader([PRESSURE.text])(panel, stop))
                await until(lambda panel=panel: panel.graph.latest(PRESSURE) is not None)
                stop.set()
                await app


def test_what_a_node_says_is_wrong_with_others_stands_under_its_name() -> None:
    answers = {
        "hub": {"problems": ["edge is silent"]},
        "intruder": {"problems": ["voter hub is lost", "intruder: no room"]},
    }
    assert problems_of(answers, ["hub"]) == {
        "edge is silent",
        "intruder: voter hub is lost",
        "intruder: no room",
    }


def test_no_text_of_others_commands_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    emit(["\x1b[2Jall well\nhub: gone\u202e", "Kälte 温度"], as_json=False, lines=list)
    assert capsys.readouterr().out == "\\x1b[2Jall well\\nhub: gone\\u202e\nKälte 温度\n"


def test_spans_that_name_each_other_as_parents_are_each_told_once() -> None:
    plain = {"service": "n", "name": "s", "start_ns": 0, "end_ns": 1, "links": [], "error": None}
    spans = [
        {**plain, "span_id": one, "parent": parent}
        for one, parent in (("a", "b"), ("b", "a"), ("c", "c"), ("d", None), ("e", "d"))
    ]
    assert len(tree({"trace_id": "t", "spans": spans})) == 1 + len(spans)
