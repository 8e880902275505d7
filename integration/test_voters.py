"""Three voters on three machines, controlled only with commands: they are created, killed and restarted."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from integration.machines import Machine, Server, wait_for
from integration.voters import NAMES, Voters

pytestmark = pytest.mark.slow


@pytest.fixture
def voters(tmp_path: Path) -> Iterator[Voters]:
    """Three running voters."""
    made = Voters(tmp_path)
    try:
        made.start(*NAMES)
        yield made
    finally:
        made.stop()


def test_a_mesh_outlives_the_machine_of_any_one_voter_and_waits_for_a_majority(voters: Voters) -> None:
    before = wait_for(voters.settled, voters.logs)
    assert sorted(before["voters"]) == list(NAMES)
    doctor = {
        row["name"]: row
        for row in voters.home.ask("status", "--checks", "--context", "node/context.json")["checks"]
    }
    assert doctor["voters"]["ok"] and before["leader"] in doctor["voters"]["detail"]
    assert "the server's permissions follow the grants" in doctor["permissions"]["detail"]

    voters.kill(before["leader"])
    after = wait_for(voters.settled, voters.logs)
    assert after["leader"] != before["leader"] and after["term"] > before["term"]
    rotated = voters.home.ask("key", "rotate", ">", "--context", "node/context.json")
    assert rotated["epoch"] == 1
    problem = f"voter {before['leader']} does not respond"
    wait_for(lambda: problem in voters.status().get("problems", ()), voters.logs)

    voters.kill(after["leader"])
    refused = voters.home.meshfold("key", "rotate", ">", "--context", "node/context.json")
    assert refused.returncode == 1
    assert "start the voters that are offline" in refused.stderr

    voters.start(before["leader"])
    assert voters.home.ask("key", "rotate", ">", "--context", "node/context.json")["epoch"] == 2
    voters.start(after["leader"])
    wait_for(lambda: "voter" not in str(voters.status().get("problems", "no voter answers")), voters.logs)


def test_the_guide_leads_from_one_voter_to_three_and_through_losses(tmp_path: Path) -> None:
    machines = {name: Machine(tmp_path / name) for name in (*NAMES, "hub-4")}
    first = machines["hub-1"]
    second = machines["hub-2"]
    key = ("--key-file", str(tmp_path / "root.key"))
    running = dict[str, Any]()
    first.ask("init", "--state-dir", "node", "--voter", "hub-1", "--grace", "2h", *key)
    conf = (first.folder / "node" / "nats-server.conf").read_text().splitlines()
    server = Server(tmp_path / "server", "\n".join(one for one in conf if not one.startswith("listen")))

    def start(name: str, invited_at: Machine | None = None) -> None:
        machine = machines[name]
        runs = machines[name].logs().count(" runs in mesh ")
        machine.environ["NATS_URL"] = server.url
        if invited_at is not None:
            machine.environ["MESHFOLD_JOIN_TOKEN"] = invited_at.ask("node", "invite", name)["token"]
        running[name] = machine.start_meshfold("node", "run", "--state-dir", "node")
        wait_for(lambda: machine.logs().count(" runs in mesh ") > runs, machine.logs)

    def kill(*names: str) -> None:
        for name in names:
            running[name].kill()
            running[name].wait()

    def responding(found: dict[str, Any]) -> dict[str, bool]:
        return {row["name"]: row["responds"] for row in found["voters"]}

    try:
        start("hub-1")
        for name in NAMES[1:]:
            start(name, first)
            assert first.ask("voter", "add", name, *key)["grace_s"] == 7200
        kill("hub-1")
        start("hub-4", second)
        expected = {"hub-1": False, "hub-2": True, "hub-3": True}
        wait_for(lambda: responding(second.ask("voter", "ls")) == expected, second.logs)
        assert [row["state"] for row in second.ask("node", "invite", "--list")["invites"]] == ["used"] * 3
        second.ask("grant", "issue", "hub-4", "edge/host/cpu", "--action", "DEBUG_READ")
        assert set(responding(second.ask("voter", "replace", "hub-1", "hub-4", *key))) == {
            *NAMES[1:],
            "hub-4",
        }
        assert second.ask("voter", "grace", "12h") == {"grace_s": 43_200}
        assert set(responding(second.ask("voter", "rm", "hub-4", *key))) == set(NAMES[1:])
        kill("hub-3", "hub-4")
        assert "there is no quorum" in second.meshfold("voter", "ls").stdout
        wait_for(lambda: "grace period ends" in second.meshfold("status").stdout, second.logs)
        kill("hub-2")
        assert "may be lost" in second.meshfold("voter", "rebuild", "--state-dir", "node", *key).stdout
        assert second.ask("voter", "rebuild", "--state-dir", "node", "--yes", *key)["retired"] == ["hub-3"]
        start("hub-2")
        assert responding(second.ask("voter", "ls")) == {"hub-2": True}
    finally:
        for machine in machines.values():
            machine.stop()
        server.kill()
