"""Follows docs/operate on hosts with systemd, through reboots, power cuts and restores."""

import json
import os
import random
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.hosts import Host
from integration.machines import wait_for
from integration.plant import (
    ADDRESSES,
    ALL_REPLICAS,
    CONTEXT,
    HANDBOOK,
    SET_UP,
    Plant,
    commands_in,
    section_of,
)

COMMANDS_MAX = 25
POWER_CUTS = 20
HARBOUR_RULES = """
[links.ship]
listen = "10.78.0.1:4333"
relay = "nats://10.78.0.1:4333"
"""
SHIP_RULES = """
[links.harbour]
sends = ["gateway/line-7/tags"]

[roles.gateway]
reads = ["gateway/line-7/means"]

[nodes]
gateway = ["gateway"]
"""


@pytest.fixture
def plant(tmp_path: Path) -> Iterator[Plant]:
    if not os.environ.get("CI") and (shutil.which("ip") is None or os.geteuid() != 0):
        pytest.skip("network namespaces need root and iproute2")
    made = Plant(tmp_path)
    try:
        made.wire()
        yield made
    finally:
        made.close()


def test_the_set_up_has_five_apps_and_at_most_25_commands() -> None:
    page = (HANDBOOK / "three-hosts.md").read_text()
    commands = commands_in(page)
    followed = [
        command for section in SET_UP for command in commands_in(section_of("three-hosts.md", section))
    ]
    assert [command for command in commands if command[0] in ADDRESSES] == followed
    assert not any(re.search("[|;&`]|[$][(]", line) for _, _, line in commands), (
        "a line hides a second command"
    )
    assert sum(" --app " in line for _, _, line in commands) == 5
    # Writing a file counts as a command.
    assert sum(1 if host else 3 for host, _, _ in commands) + page.count("```toml") <= COMMANDS_MAX


def check_users(plant: Plant) -> None:
    """Each unit of host b can read its own files, and none of the others."""
    users = ["meshfold", "meshfold-nats", "meshfold-sensor", "meshfold-host-b"]
    for path, user in (
        *((f"/var/lib/{user}", user) for user in users),
        ("/var/lib/meshfold/node/authority/issuer/grant.key", "meshfold"),
        ("/var/lib/meshfold-nats/jetstream", "meshfold-nats"),
        ("/etc/meshfold/meshfold-nats.conf", "meshfold-nats"),
        ("/var/lib/meshfold-sensor/node/sign.key", "meshfold-sensor"),
        ("/etc/meshfold/sensor.token", "meshfold-sensor"),
    ):
        assert plant.readers_of("b", path, users) == [user], path


def property_of(host: Host, unit: str, name: str) -> str:
    return host.check("systemctl", "show", "--value", f"--property={name}", unit).strip()


def check_sandbox(host: Host) -> None:
    """A unit can write only to its state directory, even within the home folder of its user."""
    inside = ("nsenter", f"--target={property_of(host, 'sensor', 'MainPID')}", "--mount")
    assert "Read-only" in host.run(*inside, "touch", "/var/lib/meshfold-sensor/file").stderr
    host.check(*inside, "test", "-w", "/var/lib/meshfold-sensor/node")


def survive_a_frozen_voter_and_a_reboot(plant: Plant) -> None:
    host = plant.hosts["b"]
    frozen = property_of(host, "meshfold", "MainPID")
    host.check("systemctl", "kill", "--signal=STOP", "meshfold")
    wait_for(lambda: property_of(host, "meshfold", "MainPID") not in (frozen, "0"), host.logs, timeout_s=200)
    assert "most recent call first" in host.check("journalctl", "--unit=meshfold")
    assert "Watchdog timeout" not in host.check("journalctl", "--unit=sensor")
    host.shut_down()
    host.boot()
    scrape = "from urllib.request import urlopen; print(urlopen('http://10.78.0.2:9464/metrics').read())"
    wait_for(
        lambda: "meshfold_problems" in plant.hosts["edge"].run(host.python, "-c", scrape).stdout, host.logs
    )
    plant.check_traffic()


def survive_faults(plant: Plant) -> None:
    plant.fill_disk()
    plant.doctor_says("No space left", meanwhile=lambda: plant.works("a"))
    plant.follow("recovery.md", "A full disk")
    plant.hosts["c"].path("/var/lib/wrong-clock").touch()
    plant.doctor_says("the clock of c")
    plant.works("a")
    plant.follow("recovery.md", "A wrong clock")

    for lost, other in ("ab", "bc"):
        plant.power_off(lost)
        plant.works(other)
        plant.check_traffic()
        plant.power_on(lost)
        plant.doctor_says(ALL_REPLICAS, on=other)
        plant.ask(other, f"route latest host-{lost}/host/memory")
    plant.follow("maintenance.md", "Certificates and keys")
    plant.follow("recovery.md", "A lost NATS server")


def recover_from_lost_hosts(plant: Plant) -> None:
    plant.check_traffic()
    plant.doctor_says(ALL_REPLICAS)
    plant.power_off("c")
    plant.works("a")
    plant.doctor_says("only 2 of 3 replicas")
    plant.power_on("e")
    plant.follow("recovery.md", "A lost host")
    plant.doctor_says(ALL_REPLICAS)

    plant.power_off("b", "e")
    plant.follow("recovery.md", "A lost majority")
    plant.works("a")

    plant.follow("backup.md", "Create a backup")
    assert b"context.json" not in (plant.hosts["d"].folder / "plant.backup").read_bytes()
    plant.works("a")
    plant.run("a", "#", "scp root.key d:")
    plant.power_off("a")
    plant.power_on("d")
    plant.follow("backup.md", "Restore a backup")
    plant.works("d")
    for old in "be":
        plant.hosts[old].boot()
        plant.run(old, "#", "systemctl stop meshfold")
        plant.run(old, "$", "rm -r node")
    plant.connect("b")
    plant.follow("backup.md", "Return to three voters")
    plant.works("b")
    plant.connect("e")
    plant.check_traffic()
    plant.doctor_says(ALL_REPLICAS, on="d")


@pytest.mark.deploy
@pytest.mark.timeout(3000)
def test_three_hosts_survive_the_loss_of_each_and_a_backup_is_restored_on_a_fourth(plant: Plant) -> None:
    test_the_set_up_has_five_apps_and_at_most_25_commands()
    plant.power_on("a", "b", "c", "edge")
    for section in SET_UP:
        plant.follow("three-hosts.md", section)
    check_users(plant)
    check_sandbox(plant.hosts["b"])
    unit = plant.hosts["a"].path("/etc/systemd/system/meshfold-nats.service").read_text()
    assert "/usr/local/bin/nats-server" in unit
    plant.install_app("edge", "edge", "sampler")
    plant.start_traffic(on="edge")
    plant.works("c")
    for host, other in ("ca", "ab", "bc"):
        plant.follow("maintenance.md", "Upgrade", on=host)
        plant.works(host)
        plant.ask(other, f"route latest host-{host}/host/memory")
    survive_a_frozen_voter_and_a_reboot(plant)
    survive_faults(plant)
    recover_from_lost_hosts(plant)


def create_mesh_of_one_host(plant: Plant, host: str, name: str) -> None:
    plant.power_on(host)
    folder = "/var/lib/meshfold/node"
    server = f"nats://10.78.0.{ADDRESSES[host]}:4222"
    keys = "--key-file root.key --recovery-key-file recovery.key"
    plant.run(host, "#", f"meshfold init --state-dir {folder} --mesh {name} {keys} --nats {server}")
    plant.run(host, "#", f"meshfold node install --nats-config {folder}/nats-server.conf")


def create_site(plant: Plant, host: str, name: str, rules: str) -> None:
    """Create a mesh of one host, with a unit for its links."""
    create_mesh_of_one_host(plant, host, name)
    plant.hosts[host].path("/var/lib/meshfold/rules.toml").write_text(rules)
    plant.ask(host, "rules apply rules.toml")
    plant.run(host, "#", "meshfold node install --unit link-1 --invite")


@pytest.mark.deploy
def test_the_units_of_a_gateway_and_of_a_link_send_to_another_site_again_after_a_power_cut(
    plant: Plant,
) -> None:
    create_site(plant, "a", "harbour", HARBOUR_RULES)
    create_site(plant, "c", "ship", SHIP_RULES)
    harbour = plant.hosts["a"]
    ship = plant.hosts["c"]
    plant.ask("a", "link invite ship --out ship.token")
    ship.path("/var/lib/meshfold/ship.token").write_text(
        harbour.path("/var/lib/meshfold/ship.token").read_text()
    )
    plant.ask("c", "link join --token-file ship.token")
    plant.run("c", "#", "meshfold new gateway /etc/meshfold/line-7")
    ship.sync()
    options = "--app /etc/meshfold/line-7/gateway.toml"
    plant.run("c", "#", f"meshfold node install --unit gateway --invite -- {options}")
    latest = ("route", "latest", "gateway/line-7/tags@ship", "--json", *CONTEXT.split())

    def press_is_seen_at_the_harbour() -> None:
        begun = time.time_ns()
        ship.start(ship.python, "-m", "meshfold.ops.demo.modbus_press")

        def has_a_new_value() -> bool:
            answer = harbour.run(*harbour.as_user("meshfold", harbour.python, "-m", "meshfold", *latest))
            return answer.returncode == 0 and json.loads(answer.stdout)["time"] > begun

        wait_for(has_a_new_value, lambda: harbour.logs() + ship.logs())

    press_is_seen_at_the_harbour()
    plant.power_off("c")
    plant.power_on("c")
    press_is_seen_at_the_harbour()
    users = ["meshfold", "meshfold-gateway", "meshfold-link-1"]
    assert plant.readers_of("c", "/var/lib/meshfold-link-1/node", users) == ["meshfold-link-1"]


@pytest.mark.rehearsal
@pytest.mark.timeout(3000)
def test_repeated_power_cuts_lose_no_acknowledged_event(plant: Plant) -> None:
    """Server, voter, producer and pipeline share the disk. Every third cut interrupts the recovery."""
    create_mesh_of_one_host(plant, "a", "plant")
    plant.start_traffic(on="a")
    host = plant.hosts["a"]
    draw = random.Random(1)
    lost_files = 0
    for cut in range(POWER_CUTS):
        if cut % 3:
            plant.check_traffic(more_s=draw.uniform(0, 8))
        host.path(f"/unsynced-{cut}").write_text("lost")
        plant.power_off("a")
        plant.power_on("a")
        lost_files += not host.run("cat", f"/unsynced-{cut}").stdout
    assert lost_files, "the cuts discard nothing, so they prove nothing"
    plant.check_traffic()
    plant.ask("a", "status")


@pytest.mark.rehearsal
@pytest.mark.timeout(3000)
def test_a_backup_restores_the_mesh_after_all_hosts_and_the_store_are_destroyed(plant: Plant) -> None:
    plant.power_on("a", "b", "c", "edge")
    for section in SET_UP[:2]:
        plant.follow("three-hosts.md", section)
    plant.start_traffic(on="edge")
    plant.follow("backup.md", "Create a backup")
    plant.run("a", "#", "scp root.key d:")
    plant.check_traffic(more_s=10)
    plant.power_off(*"abc")
    for name in "abc":
        plant.hosts[name].destroy()

    plant.power_on(*"def")
    plant.follow("backup.md", "Restore a backup")
    for new in "fe":
        for host, prompt, line in commands_in(section_of("backup.md", "Return to three voters")):
            plant.run(host.replace("b", new), prompt, re.sub(r"\bb\b", new, line))
    plant.check_traffic()
    plant.doctor_says(ALL_REPLICAS, on="d")
