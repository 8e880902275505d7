"""The removal of a voter replaces the keys for the NATS server, and locks out nobody else."""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.separate_folders import Machines, founded
from mesh.tests.support.stolen_keys import accepted_keys
from meshfold.core.errors import GrantDenied
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.broker_keys import BrokerKeys, KeyGeneration
from meshfold_mesh.member.enrolment.join_client import join
from meshfold_mesh.transport import NatsTransport
from meshfold_mesh.transport.broker import EmbeddedServer
from meshfold_mesh.voter.grants.account_updates import update_outdated_servers
from meshfold_mesh.voter.grants.broker_key_rotation import HANDOVER_S

pytestmark = pytest.mark.slow

URL = "nats://broker:4222"
ALL = {"account", "system"}


def steal(folder: Path, into: Path) -> AuthorityFolder:
    return AuthorityFolder.open(shutil.copytree(folder / "authority", into / "stolen"))


def is_logged_in(node: Node | None) -> bool:
    return (
        node is not None
        and (transport := parts_of(node).connection.transport).connected
        and not transport.narrow
    )


async def add_voters(mesh: SimulatedMesh, *names: str) -> None:
    for name in names:
        await mesh.start(name)
        await mesh.command(f"voter add {name} --key-file {mesh.root_key}")


async def test_a_removed_voter_loses_the_nats_server_and_no_member_does(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    await add_voters(mesh, "hub-2", "hub-3")
    await mesh.start("running", "offline")
    token = (await mesh.command("node invite late --json")).json["token"]
    stolen = steal(mesh.folder("hub-3"), tmp_path)
    assert await accepted_keys(stolen, URL) == ALL
    await mesh.stop("offline")
    await mesh.stop("hub-3")
    assert "resolver_preload" in (await mesh.command(f"voter rm hub-3 --key-file {mesh.root_key}")).err
    await mesh.advance(HANDOVER_S + 10)
    assert not await accepted_keys(stolen, URL)
    assert not any("lost the server" in line for line in mesh.timeline.lines())
    accounts = (mesh.folder("hub") / "nats-accounts.conf").read_text()
    assert accounts in (mesh.folder("hub") / "nats-server.conf").read_text()
    await join(token, tmp_path / "late")
    await mesh.start("offline", "hub-3")

    # The simulated server always starts with its first configuration.
    names = ("hub", "hub-2", "hub-3", "running", "offline")
    for machines in ((), ("broker",), ("broker", "hub", "hub-2")):
        mesh.cut_power(*machines)
        for name in machines:
            mesh.launch(name)
        await mesh.advance(5)
        await mesh.until(lambda: all(is_logged_in(mesh.node(name)) for name in names), 10)
        assert not await accepted_keys(stolen, URL)


async def test_the_old_keys_stay_valid_until_every_voter_has_the_new_ones(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    await add_voters(mesh, "hub-2", "hub-3", "hub-4")
    stolen = steal(mesh.folder("hub-4"), tmp_path)
    await mesh.stop("hub-3")
    await mesh.command(f"voter rm hub-4 --key-file {mesh.root_key}")
    await mesh.advance(HANDOVER_S + 10)
    assert any("until hub-3 has the new ones" in line for line in (await mesh.status()).problems)
    await mesh.start("hub-3")
    await mesh.advance(10)
    assert not await accepted_keys(stolen, URL)


async def test_a_voter_from_an_old_backup_regains_a_server_that_has_newer_keys(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    folder = mesh.folder("hub")
    await mesh.stop("hub")
    backup = shutil.copytree(folder, tmp_path / "backup")
    for _ in range(2):
        shutil.rmtree(folder)
        shutil.copytree(backup, folder)
        await mesh.command(f"voter rebuild --state-dir {folder} --key-file {mesh.root_key} --yes")
        hub = await mesh.start("hub")
        await mesh.advance(HANDOVER_S + 10)
        assert is_logged_in(hub) and AuthorityFolder.open(folder / "authority").recovery_login() is None
        assert not await accepted_keys(AuthorityFolder.open(backup / "authority"), URL)
        await mesh.stop("hub")


async def test_a_real_server_rejects_the_keys_of_the_removed_founder_also_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.voter.grants.broker_key_rotation.HANDOVER_S", 0)
    async with founded(tmp_path, "hub", "hub-2", "hub-3") as machines:
        stolen = steal(tmp_path / "hub", tmp_path)
        url = machines.server.url

        async def wait_for_rotation() -> None:
            while await accepted_keys(stolen, url) or not all(map(is_logged_in, machines.nodes.values())):  # noqa: ASYNC110
                await asyncio.sleep(0.2)

        assert await accepted_keys(stolen, url) == ALL
        await machines.join("edge")
        await machines.stop("edge")
        async with machines.admin("hub-2") as admin:
            await admin.remove("hub")
        await wait_for_rotation()
        await machines.start("edge")
        machines.server.stop()
        machines.server = EmbeddedServer.start(
            tmp_path / "server", stolen.accounts, port=machines.server.port
        )
        await wait_for_rotation()


@pytest.mark.parametrize("outdated", [("account", "system"), ("account",), ("system",)], ids="+".join)
async def test_one_check_updates_a_real_server_that_no_client_has_used_yet(
    tmp_path: Path, outdated: tuple[str, ...]
) -> None:
    """The server loads an account at its first login, and skips an update of it until then."""
    machines = Machines(tmp_path, ["hub"])
    machines.server.stop()
    stolen = steal(tmp_path / "hub", tmp_path)
    authority = machines.authority("hub")
    generations = (*authority.broker_keys().generations, KeyGeneration.of(bytes(32)))
    authority.use_broker_keys(BrokerKeys(generations, signing=1, oldest=1, version=1))
    old_jwts = {f"{name}_jwt": getattr(stolen.accounts, f"{name}_jwt") for name in outdated}
    machines.server = EmbeddedServer.start(tmp_path / "server", replace(authority.accounts, **old_jwts))
    try:
        await update_outdated_servers(machines.context("hub"), authority)
        # The update of the system account can end its own login, so it is not confirmed.
        while await accepted_keys(stolen, machines.server.url) == {"system"}:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert await accepted_keys(authority, machines.server.url) == ALL
        assert not await accepted_keys(stolen, machines.server.url)
    finally:
        machines.server.stop()


async def test_a_follower_that_updates_a_server_keeps_the_revoked_logins(
    simulated_mesh: SimulatedMesh,
) -> None:
    """In a cluster, its update reaches all servers, and the leader would not notice."""
    mesh = simulated_mesh
    await add_voters(mesh, "hub-2", "hub-3", "hub-4")
    await mesh.command(f"voter rm hub-4 --key-file {mesh.root_key}")
    await mesh.advance(HANDOVER_S + 10)
    guest = await mesh.start("guest")
    login = parts_of(guest).connection.transport._login
    await mesh.stop("guest")
    await mesh.command("node retire guest")
    await mesh.advance(10)
    voters = {name: node for name in ("hub", "hub-2", "hub-3") if (node := mesh.node(name))}
    follower = next(name for name, node in voters.items() if not control_of(node).leads)
    mesh.cut_power("broker", *(voters.keys() - {follower}))
    mesh.launch("broker")
    await mesh.advance(5)
    await mesh.until(lambda: is_logged_in(voters[follower]), 10)
    transport = NatsTransport(URL, name="guest", login=login, inbox_prefix="_MF.guest")
    try:
        with pytest.raises(GrantDenied, match="it was retired"):
            await transport.connect()
    finally:
        await transport.close()


async def test_a_node_that_starts_with_its_narrow_login_and_no_voter_logs_in_later(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.start("edge")
    await mesh.stop("edge")
    await mesh.stop("hub")
    await mesh.command(f"voter rebuild --state-dir {mesh.folder('hub')} --key-file {mesh.root_key} --yes")
    await mesh.start("hub")
    await mesh.advance(HANDOVER_S + 10)
    with mesh.pause("hub"):
        mesh.launch("edge")
        await mesh.advance(10)
    await mesh.until(lambda: is_logged_in(mesh.node("edge")), 30)
