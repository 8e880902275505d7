"""A secrecy below `sealed` needs a rule, at the writer and at the reader."""

from functools import partial
from typing import Any, Literal

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.core.errors import ConfigError, GrantDenied
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.rules import parse_rules

pytestmark = pytest.mark.slow

CLOSED = """
closed = true
[roles.panel]
reads = ["edge/>"]
[nodes]
panel = ["panel"]
"""
ALLOWING = CLOSED + '[secrecy]\nnone = ["*/kiln/*"]\ngroup = ["edge/kiln/live"]\n'
STORED = mf.route("edge/kiln/stored", str, retention="1d", secrecy="none")
Weaker = Literal["none", "group"]


def ignore_the_rules(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a node act as a modified one would."""
    monkeypatch.setattr(parts_of(node).trust.secrecy, "allows", lambda route: True)


def record_frames(node: Node, monkeypatch: pytest.MonkeyPatch) -> bytearray:
    """Return a buffer that receives everything that a node sends to the broker."""
    sent = bytearray()
    transport: Any = parts_of(node).connection.transport

    def record(method: Any, subject: str, data: bytes, *more: Any, **options: Any) -> Any:
        sent.extend(data)
        return method(subject, data, *more, **options)

    for name in ("send", "request"):
        monkeypatch.setattr(transport, name, partial(record, getattr(transport, name)))
    return sent


@pytest.mark.mesh(rules=CLOSED)
@pytest.mark.parametrize("secrecy", ["none", "group"])
async def test_a_writer_without_a_rule_is_told_which_one_to_add(
    simulated_mesh: SimulatedMesh, secrecy: Weaker
) -> None:
    edge, panel = await simulated_mesh.start("edge", "panel")
    live = mf.route("edge/kiln/live", str, secrecy=secrecy)
    with pytest.raises(GrantDenied):
        await edge.bridge.append(
            mf.route("edge/kiln/stored", str, retention="1d", secrecy=secrecy), [("a", {})]
        )
    with pytest.raises(GrantDenied) as denied:
        edge.bridge.share(live)
    line = denied.value.fix.split("`")[1]
    assert line == f'{secrecy} = ["edge/kiln/live"]'
    await simulated_mesh.apply(f"{CLOSED}[secrecy]\n{line}")
    await simulated_mesh.advance("1s")
    await edge.bridge.share(live).ready()
    await panel.bridge.read(live).ready()
    events = panel.bridge.graph.stream(live)
    await edge.publish(live, "a")
    assert (await anext(events)).value == "a"


@pytest.mark.mesh(rules=ALLOWING)
@pytest.mark.parametrize("secrecy", ["none", "group"])
@pytest.mark.parametrize("is_modified", [False, True])
async def test_a_live_route_is_sealed_once_its_rule_is_removed(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, secrecy: Weaker, is_modified: bool
) -> None:
    edge, panel = await simulated_mesh.start("edge", "panel")
    live = mf.route("edge/kiln/live", str, secrecy=secrecy)
    seen: list[str] = []
    panel.bridge.graph.on(live)(lambda event: seen.append(event.value))
    await edge.bridge.share(live).ready()
    await panel.bridge.read(live).ready()
    await edge.publish(live, "before")
    if is_modified:
        ignore_the_rules(edge, monkeypatch)
    await simulated_mesh.apply(CLOSED)
    await simulated_mesh.advance("1s")
    await edge.publish(live, "after")
    await simulated_mesh.advance("10s")
    assert sum(parts_of(panel).sealing.opener.counters().values()) == is_modified
    if not is_modified:
        assert seen == ["before", "after"]
        status = await simulated_mesh.command("status", check=False)
        assert f'{secrecy} = ["edge/kiln/live"]' in " ".join(status.out.split())


@pytest.mark.parametrize("is_open", [False, True])
async def test_stored_plaintext_outlives_its_rule_and_an_outbox_is_encrypted(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, is_open: bool
) -> None:
    if not is_open:
        await simulated_mesh.apply(ALLOWING)
    edge, panel = await simulated_mesh.start("edge", "panel")
    sent = record_frames(edge, monkeypatch)
    await edge.publish(STORED, "under the rule", until="broker")
    with simulated_mesh.disconnect("edge"):
        await simulated_mesh.advance("30s")
        await edge.publish(STORED, "while offline", until="local")
        await simulated_mesh.apply(CLOSED)
    await edge.publish(STORED, "afterwards", until="broker", timeout="5m")
    values = ["under the rule", "while offline", "afterwards"]
    assert [value.encode() in sent for value in values] == [True, False, False]
    for route in (STORED, mf.route("edge/kiln/stored", str, retention="1d")):
        assert [event.value for event in await panel.history(route)] == values


@pytest.mark.mesh(rules=ALLOWING)
async def test_plaintext_that_is_stored_after_the_rule_has_ended_is_rejected(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    edge, panel = await simulated_mesh.start("edge", "panel")
    await edge.publish(STORED, "before", until="broker")
    ignore_the_rules(edge, monkeypatch)
    await simulated_mesh.apply(CLOSED)
    await simulated_mesh.advance("1s")
    await edge.publish(STORED, "after", until="broker")
    assert [event.value for event in await panel.history(STORED)] == ["before"]


async def test_a_link_carries_only_the_plaintext_that_a_rule_allowed(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    ship = await simulated_mesh.add_site("ship")
    await simulated_mesh.link(ship, routes=["edge/>"])
    edge = await simulated_mesh.start("edge")
    await edge.publish(STORED, "before", until="replicated")
    rules = (await simulated_mesh.command("rules export")).out
    await simulated_mesh.apply(f"closed = true\n{rules}")
    await simulated_mesh.advance("5s")
    with monkeypatch.context() as patch:
        ignore_the_rules(edge, patch)
        await edge.publish(STORED, "forbidden", until="broker")
    await edge.publish(STORED, "encrypted", until="broker")
    await simulated_mesh.advance("30s")
    history = await (await ship.start("panel")).history(STORED.at_site("local"))
    assert [event.value for event in history] == ["before", "encrypted"]


@pytest.mark.mesh(rules=CLOSED)
async def test_a_modified_writer_cannot_declare_a_weaker_secrecy(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    edge = await simulated_mesh.start("edge")
    ignore_the_rules(edge, monkeypatch)
    with pytest.raises(GrantDenied, match="secrecy"):
        await edge.bridge.append(STORED, [])


@pytest.mark.parametrize(
    "line",
    ['sealed = ["a/>"]', 'none = "a/>"', 'none = ["a/b"]', 'none = ["{self}/>"]', 'none = ["a/>@oslo"]'],
)
def test_an_invalid_rule_names_its_line(line: str) -> None:
    with pytest.raises(ConfigError, match=r"rules\.toml:2"):
        parse_rules(f"[secrecy]\n{line}")
