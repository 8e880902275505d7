"""The views of `up`, `top` and `status` on small and large terminals."""

import io

import pytest
from msgspec.structs import replace
from rich.console import Console

from mesh.tests.support.healthy_node import FLOW
from meshfold_mesh.protocol.flow_totals import readings_of
from meshfold_mesh.protocol.leaders import GroupState
from meshfold_ops.cli.status import NodeLine, Status
from meshfold_ops.cli.status import screen_of as status_screen
from meshfold_ops.cli.top import TopSample, screen_of
from meshfold_ops.demo.summary import DeniedAction
from meshfold_ops.demo.view import render
from meshfold_ops.terminal import Screen
from ops.tests.support.summaries import GOOD

ROW = replace(
    FLOW,
    route="edge/host/" + "long-" * 12,
    rate_hz=12345.6,
    delivered=987654321,
    dropped={"link_loss": 600, "overflow_oldest": 68},
    pending=4242,
    credit=77,
    latency_ms={"p50": 1.5, "p99": 31.5},
    latest="percent 3\x1b[2J, mark 7d21b2a1",
)
PROBLEMS = ["hub: the disk\x1b[2J is full"] * 9
UP = replace(
    GOOD,
    routes=[ROW] * 100,
    unexplained=9,
    refused=[DeniedAction("outsider", "edge/host/cpu", "META_READ", "", "")] * 5,
    problems=PROBLEMS,
)
TOP = TopSample(
    routes=readings_of([ROW], []) * 100,
    nodes=[],
    outboxes=[],
    unexplained=9,
    problems=PROBLEMS,
    warnings=[],
    silent=("edge: no answer",),
)


@pytest.mark.parametrize("view", [render(UP), screen_of(TOP)], ids=["up", "top"])
@pytest.mark.parametrize(("width", "height"), [(80, 24), (120, 40), (200, 50)])
def test_a_view_fits_and_keeps_what_matters(view: Screen, width: int, height: int) -> None:
    out = io.StringIO()
    Console(file=out, width=width, height=height, force_terminal=False).print(view)
    text = out.getvalue()
    lines = text.splitlines()
    assert len(lines) < height and "…" not in lines[0]
    assert all(part in lines[2] for part in ("edge/host/", "hub", "12345.6", "668", "4242", "31.5"))
    assert "9 unexplained" in text and "more rows" in text
    assert "problem: hub: the disk" in text and "and 6 more" in text
    assert "7d21" not in text and "\x1b" not in text
    assert width < 200 or (ROW.route in text and "overflow_oldest 68" in text)


@pytest.mark.parametrize(("width", "height"), [(80, 24), (200, 50)])
def test_the_status_of_thirty_nodes_fits_with_its_problems(width: int, height: int) -> None:
    names = [f"gateway-{number:02}" for number in range(30)]
    problem = (
        "press-1 is silent: check its process and its network; if it is permanently gone:"
        " `meshfold node retire press-1`"
    )
    state = Status(
        mesh="plant",
        nodes=[NodeLine(name, "7d6749f97f635f79", "", 4242, {}, "") for name in names],
        servers=1,
        groups=[GroupState("control", "log", names[0], 4, 9, None, tuple(names[:5]))],
        problems=[problem] * 3,
        warnings=[],
        findings=[],
        silent=("press-1: no answer",),
    )
    lines = status_screen(state, width, height)
    text = " ".join(map(str.strip, lines))
    assert len(lines) < height and max(map(len, lines)) <= width
    assert all(part in text for part in (*names, problem, "leader gateway-00"))
    assert ("pid 4242" in text) == (height == 50)
