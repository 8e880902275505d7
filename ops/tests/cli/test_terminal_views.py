"""The views of `up`, `top` and `status` on small and large terminals."""

from __future__ import annotations

import io
from collections.abc import Callable
from typing import Any

import pytest
from meshfold.ops.cli.status import screen_of as status_screen
from meshfold.ops.cli.top import screen_of
from meshfold.ops.demo.view import render
from rich.console import Console

ROW = {
    "route": "edge/host/" + "long-" * 12,
    "reader": "hub",
    "rate_hz": 12345.6,
    "delivered": 987654321,
    "dropped": {"link_loss": 600, "overflow_oldest": 68},
    "unknown_tail": 0,
    "pending": 4242,
    "lag": 4242,
    "behind_unknown": False,
    "credit": 77,
    "latency_ms": {"p50": 1.5, "p99": 31.5},
    "latest": "percent 3\x1b[2J, mark 7d21b2a1",
}
DOCUMENT = {
    "routes": [ROW] * 100,
    "unexplained": 9,
    "silent": ["edge: no answer"],
    "leader": {"node": "hub", "group": "control", "term": 1},
    "broker": {"frames_seen": 5, "plaintext_found": 0},
    "refused": [{"node": "outsider", "action": "META_READ", "route": "edge/host/cpu"}] * 5,
}


@pytest.mark.parametrize("view", [render, screen_of])
@pytest.mark.parametrize(("width", "height"), [(80, 24), (120, 40), (200, 50)])
def test_a_view_fits_and_keeps_what_matters(view: Callable[..., Any], width: int, height: int) -> None:
    out = io.StringIO()
    Console(file=out, width=width, height=height, force_terminal=False).print(view(DOCUMENT))
    text = out.getvalue()
    lines = text.splitlines()
    assert len(lines) < height and "…" not in lines[0]
    assert all(part in lines[2] for part in ("edge/host/", "hub", "12345.6", "668", "4242", "31.5"))
    assert "9 unexplained" in text and "more rows" in text
    assert "7d21" not in text and "\x1b" not in text
    assert width < 200 or (str(ROW["route"]) in text and "overflow_oldest 68" in text)


@pytest.mark.parametrize(("width", "height"), [(80, 24), (200, 50)])
def test_the_status_of_thirty_nodes_fits_with_its_problems(width: int, height: int) -> None:
    names = [f"gateway-{number:02}" for number in range(30)]
    problem = "press-1 is silent: check its process and its network; if it is gone for good: `meshfold node retire press-1`"
    document = {
        "mesh": "plant",
        "nodes": [{"name": name, "id": "7d6749f97f635f79", "pid": 4242} for name in names],
        "groups": [{"group": "control", "leader": names[0], "term": 4, "voters": names[:5]}],
        "problems": [problem] * 3,
        "silent": ["press-1: no answer"],
    }
    lines = status_screen(document, width, height)
    text = " ".join(map(str.strip, lines))
    assert len(lines) < height and max(map(len, lines)) <= width
    assert all(part in text for part in (*names, problem, "leader gateway-00"))
    assert ("pid 4242" in text) == (height == 50)
