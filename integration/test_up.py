"""`meshfold up` runs a complete encrypted mesh with real telemetry of this machine,
and survives kills and interrupts.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest

from integration.machines import Machine


@pytest.mark.slow
def test_of_three_members_three_are_voters_and_one_that_leads_may_be_killed(
    up: Callable[..., Any], until: Callable[..., Any]
) -> None:
    process = up("--nodes", "3")
    until(process.is_ready, "a running mesh")

    def control(after_term: int) -> dict[str, Any] | None:
        """Return the group if it has a leader in a later term. There is none during an election."""
        answer = process.command("control", "leader", "control", "--json")
        group = json.loads(answer.stdout) if answer.returncode == 0 else {}
        return group if group.get("leader") and group["term"] > after_term else None

    before = until(lambda: control(0), "a leader")
    assert sorted(before["voters"]) == ["edge", "hub", "node-3"]
    handed = process.command("control", "leader", "control", "--step-down", "--json")
    assert handed.returncode == 0, handed.stderr
    leader = until(lambda: control(before["term"]), "another leader")
    killed = process.child(leader["leader"])
    assert killed is not None
    killed.kill()
    until(lambda: control(leader["term"]), "one after it")
    until(lambda: f"{leader['leader']} died: restarting it" in process.errors(), "its restart")
    until(process.is_ready, "the mesh again")
    rotated = process.command("key", "rotate", ">", "--json")
    assert rotated.returncode == 0, rotated.stderr

    def delivered_by_node_3() -> bool:
        """If it was the one that was killed, its counters have started again."""
        answer = process.command("status", "--flow", "--json")
        rows = json.loads(answer.stdout)["routes"] if answer.stdout.strip() else []
        return any(row["reader"] == "node-3" and row["delivered"] for row in rows)

    until(delivered_by_node_3, "events at node-3")
    process.process.send_signal(signal.SIGINT)
    code, document = process.finish()
    assert code == 0, process.errors()
    assert document["unexplained"] == 0
    assert document["leader"]["term"] > leader["term"]
    assert [node["name"] for node in document["nodes"]] == ["hub", "edge", "node-3", "outsider"]
    assert (
        len({node["pid"] for node in document["nodes"]})
        == len({node["id"] for node in document["nodes"]})
        == 4
    )
    assert process.leftovers() == []


@pytest.mark.slow
def test_more_voters_than_members_or_an_even_number_are_refused(up: Callable[..., Any]) -> None:
    for options, said in (
        (["--voters", "3"], "add --nodes 3"),
        (["--nodes", "4", "--voters", "2"], "1, 3, 5 or 7"),
    ):
        process = up(*options)
        code, _ = process.finish()
        assert code == 2
        assert said in process.errors()


@pytest.mark.slow
@pytest.mark.soak_variants
@pytest.mark.parametrize("victim", ["edge", "hub", "nats-server"])
def test_a_killed_child_is_named_restarted_and_leaves_nothing(
    up: Callable[..., Any], until: Callable[..., Any], victim: str
) -> None:
    process = up()
    until(process.is_ready, "a running mesh")
    killed = process.child(victim)
    assert killed is not None
    killed.kill()
    until(lambda: victim.removeprefix("nats-") in process.errors(), f"a message that names {victim}")
    until(lambda: (fresh := process.child(victim)) is not None and fresh.pid != killed.pid, "its restart")
    until(process.is_ready, "the mesh again")
    process.process.send_signal(signal.SIGINT)
    code, document = process.finish()
    assert code == 0, process.errors()
    assert document["unexplained"] == 0
    if victim == "edge":
        assert any(row["unknown_tail"] for row in document["routes"])
    assert process.leftovers() == []


@pytest.mark.slow
def test_a_server_that_dies_again_and_again_ends_up_with_exit_code_one(
    up: Callable[..., Any], until: Callable[..., Any]
) -> None:
    process = up()
    until(process.is_ready, "a running mesh")

    def hunt() -> bool:
        server = process.child("nats-server")
        if server is not None:
            # It may be the one that was killed last time, and end just now.
            with contextlib.suppress(psutil.NoSuchProcess):
                server.kill()
        return process.process.poll() is not None

    until(hunt, "the end of up")
    code, _ = process.finish()
    assert code == 1, process.errors()
    assert "shutting down" in process.errors()
    assert process.leftovers() == []


@pytest.mark.slow
@pytest.mark.soak_variants
@pytest.mark.parametrize("children", [0, 1, 2, 3])
def test_ctrl_c_at_any_moment_of_the_start_leaves_nothing(
    up: Callable[..., Any], until: Callable[..., Any], children: int
) -> None:
    process = up()
    until(lambda: len(process.children()) >= children or process.process.poll() is not None, "children")
    process.children()
    process.ctrl_c()
    until(lambda: process.process.poll() is not None or "ready in" in process.errors(), "its end")
    if process.process.poll() is None and children == 0:
        # Python loses about one in a hundred signals while it starts, before it runs our code.
        # So send it again.
        process.ctrl_c()
    code, _ = process.finish()
    assert process.leftovers() == []
    # Before Python runs our code, the signal ends it, or it prints its own message.
    assert "Traceback" not in process.errors() or "meshfold_mesh" not in process.errors()
    assert code in (0, 130) or (children == 0 and code in (1, -signal.SIGINT))


@pytest.mark.parametrize(
    ("arguments", "names"),
    [
        (["up", "--for", "5"], "5"),
        (["up", "--no-such-option"], "--no-such-option"),
        (["up", "--otlp", "collector:4318"], "--otlp"),
        (["up", "--health-listen", "nowhere"], "nowhere"),
        (["route", "top", "--every", "1ms"], "--every"),
        (["why", "--spans", "nonsense"], "nonsense"),
        (["route", "latest", "no..route"], "no..route"),
        (["up", "--state-dir", "/proc/no-such-place"], "/proc/no-such-place"),
    ],
)
@pytest.mark.slow
def test_bad_input_is_one_line_and_exit_code_two(tmp_path: Path, arguments: list[str], names: str) -> None:
    answer = Machine(tmp_path / "machine").meshfold(*arguments)
    assert answer.returncode == 2, answer.stderr
    assert names in answer.stderr
    assert len(answer.stderr.strip().splitlines()) == 1


@pytest.mark.slow
def test_the_tour_explains_encryption_a_denial_a_takeover_and_the_causes_of_a_value(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "meshfold", "up", "--tour", "--for", "1s"]
    environment = os.environ | {"MESHFOLD_CONTEXTS": str(tmp_path)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    text = " ".join(done.stdout.split())
    assert "could not read any encrypted value" in text
    assert "The node outsider tried to read edge/host/cpu" in text
    takeover = re.search(r"elected (\S+) as their leader.* (\S+) took over after [\d.]+ s", text)
    assert takeover and set(takeover.groups()) == {"worker-1", "worker-2"}
    assert re.search("hub/host/pressure on hub .* edge/host/cpu on edge", text)
    assert "meshfold ui" in text and "meshfold up --otlp" in text
