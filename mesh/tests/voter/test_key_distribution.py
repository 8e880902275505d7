"""The leader serves one member in each turn of its event loop, and sends only the keys that have changed."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, Final

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import control_of, parts_of, services_of
from meshfold.core.errors import FrameRejected, KeyMissing
from meshfold.testing import SimulatedMesh
from meshfold_mesh.member import grace
from meshfold_mesh.protocol.credentials import GRANTED
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.voter.grants import grant_cleanup, grant_expiry
from meshfold_mesh.voter.grants.expiring_permissions import expiring_permissions
from meshfold_mesh.voter.policy import policy_store
from meshfold_mesh.voter.policy.key_rotation import RotationPlan
from meshfold_mesh.voter.state import held_permissions, parsing
from meshfold_mesh.voter.state.credential_renewal import GRANTS, logged_grant
from meshfold_security import Grant, Keyring, KeyTree

pytestmark = pytest.mark.slow_variants

DEVICES: Final = [f"device-{number}" for number in range(5)]
LEVEL: Final = mf.route("device-1/tank/level", float)
RULES: Final = """
roles.device.offline_max = "30d"
nodes.device = ["device-*"]
"""


def count_in_turns(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, counts: Callable[..., bool] = lambda *_: True
) -> list[int]:
    """Return a growing list with the calls of a method in each turn of an event loop that has any."""
    turns: list[int] = []
    is_in_turn = asyncio.Event()
    method = getattr(owner, name)

    def counted(*arguments: Any, **options: Any) -> Any:
        if counts(*arguments):
            if not is_in_turn.is_set():
                is_in_turn.set()
                asyncio.get_running_loop().call_soon(is_in_turn.clear)
                turns.append(0)
            turns[-1] += 1
        return method(*arguments, **options)

    monkeypatch.setattr(owner, name, counted)
    return turns


def hub_of(mesh: SimulatedMesh) -> mf.Node:
    hub = mesh.node("hub")
    assert hub is not None
    return hub


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["retirement", "weekly rotation", "new rules"])
async def test_the_leader_never_serves_all_members_in_one_turn(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    await mesh.start(*DEVICES)
    packets = count_in_turns(monkeypatch, KeyTree, "packet", lambda *arguments: arguments[3].name != "hub")
    notices = count_in_turns(monkeypatch, Requester, "ask", lambda *arguments: arguments[2] is GRANTED)
    if cause == "retirement":
        mesh.allow_failures("device-0")
        await mesh.command("node retire device-0")
    elif cause == "weekly rotation":
        control_of(hub_of(mesh)).policy_store.plan = RotationPlan(age_ms_max=1000)
    else:
        await mesh.apply(RULES + 'roles.device.reads = ["hub/>"]\n')
        assert sum(notices) >= len(DEVICES)
    await mesh.until(lambda: sum(packets) >= len(DEVICES) - 1)
    assert max(packets + notices) == 1


@pytest.mark.slow
async def test_a_voter_never_scans_the_grants_of_all_members_in_one_turn(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    await mesh.start(*DEVICES[:2])
    hub = hub_of(mesh)
    session = parts_of(hub)
    control = control_of(hub)
    record = control.policy_store.record
    expiry = services_of(hub).grant_expiry

    async def delete_ended() -> None:
        await control.log.put(f"{grant_expiry.ENDED}00", b"0")
        await grant_cleanup.delete_ended_grants(session.me.clock, control, expiry._clock_check)

    async def end_expired() -> None:
        expiry._changed.update(expiry._expires_ms)
        expiry._expires_ms.clear()
        await expiry.end_expired()

    async def find_losses() -> None:
        await expiry._losses(grants, session.me.clock.now_ms())

    async def check_pruned_record() -> None:
        with pytest.raises(FrameRejected, match="undoes"):
            await control.signing._check_follows(replace(record, revoked=frozenset([bytes(32)])), record)

    grants = [Grant.parse(saved.value) for saved in control.log.state.snapshot(GRANTS).values()]
    scans: list[tuple[Callable[[], Awaitable[object]], object, str]] = [
        (control.held_permissions.forget_ended, held_permissions, "held_permissions"),
        (control.held_permissions.forget_ended, Grant, "parse"),
        (delete_ended, Grant, "parse"),
        (end_expired, Grant, "parse"),
        (find_losses, grant_expiry, "loses_permissions"),
        (lambda: expiring_permissions(control, 0), Grant, "parse"),
        (lambda: control.policy_store.prune(0), Grant, "parse"),
        (check_pruned_record, Grant, "parse"),
    ]

    async def most_in_one_turn(scan: Callable[[], Awaitable[object]], owner: object, name: str) -> int:
        logged_grant.cache_clear()
        with monkeypatch.context() as patched:
            patched.setattr(parsing, "RECORDS_PER_TURN", 1)
            turns = count_in_turns(patched, owner, name)
            await scan()
        return max(turns, default=0)

    most: list[int] = []
    for scan in scans:
        call = asyncio.run_coroutine_threadsafe(most_in_one_turn(*scan), session.scope.loop)
        await mesh.until(call.done)
        most.append(call.result())
    # Those that use an index visit none.
    assert max(most) == 1


@pytest.mark.slow
async def test_a_member_gets_only_new_keys_and_has_all_after_a_restart_without_voters(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    device, other = await mesh.start("device-1", "device-2")
    names = {parts_of(node).sealing.keyring: node.name for node in (device, other)}
    installed: list[tuple[str, int]] = []
    install = Keyring.install

    def recorded(keyring: Keyring, *arguments: Any) -> int:
        count = install(keyring, *arguments)
        if keyring in names:
            installed.append((names[keyring], count))
        return count

    monkeypatch.setattr(Keyring, "install", recorded)
    monkeypatch.setattr(grace, "UPDATES_MAX", 6)
    store = control_of(hub_of(mesh)).policy_store
    loop = parts_of(hub_of(mesh)).scope.loop

    async def rotate(*paths: tuple[str, ...], members: bool = False) -> list[tuple[str, int]]:
        installed.clear()
        asyncio.run_coroutine_threadsafe(store.rotate(*paths, members=members), loop)
        await mesh.advance(1)
        return sorted(installed)

    own = LEVEL.addr.tokens[:3]
    # One key of each class.
    assert await rotate(own) == [("device-1", 3)]
    assert await rotate(members=True) == [("device-1", 0), ("device-2", 0)]
    assert await rotate(LEVEL.addr.tokens) == []

    async def restart_without_voters() -> None:
        now_ms = parts_of(hub_of(mesh)).me.clock.now_ms()
        leaders = parts_of(hub_of(mesh)).sealing.keyring
        with mesh.disconnect("hub"):
            keyring = parts_of(await mesh.restart("device-1")).sealing.keyring
            assert keyring.members_for(now_ms) == leaders.members_for(now_ms)
            for path in (own, (*own[:1], "raw", own[2])):
                vector = store.record.epochs.vector(path, now_ms)
                assert ("d", path, vector) in keyring.held()
        await mesh.advance(5)

    await restart_without_voters()
    # More than it saves.
    await rotate(members=True)
    for _ in range(grace.UPDATES_MAX):
        await rotate(own)
    await restart_without_voters()


async def test_a_member_that_asks_during_its_retirement_does_not_get_the_next_members_key(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("device-0")
    device = parts_of(await mesh.start("device-0"))
    control = control_of(hub_of(mesh))
    collect = control.signing.collect

    async def slow_collect(*arguments: Any) -> Any:
        device.scope.call_soon_threadsafe(device.policy_sync.request_keys)
        await asyncio.sleep(0.5)
        return await collect(*arguments)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(control.signing, "collect", slow_collect)
        await mesh.command("node retire device-0")
    await mesh.advance(1)
    with pytest.raises(KeyMissing):
        device.sealing.keyring.members_at(control.policy_store.tree.store.members()[-1][0])


async def test_keys_begin_later_if_more_members_need_them(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    await mesh.start("device-0", "device-1")
    monkeypatch.setattr(policy_store, "PACKET_MS", 1000)
    hub = hub_of(mesh)
    now_ms = parts_of(hub).me.clock.now_ms()
    await mesh.command("key rotate '>'")
    assert control_of(hub).policy_store.record.epochs.rotations[-1].activate_ms >= now_ms + 2000
