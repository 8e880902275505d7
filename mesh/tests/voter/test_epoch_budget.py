"""A stolen leader can raise the epochs only so far that a restore still repairs the mesh."""

import contextlib
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import control_of, parts_of
from meshfold.core.errors import MeshfoldError, QueueFull
from meshfold.testing import SimulatedMesh
from meshfold_mesh.voter.policy.epoch_budget import INDEX_STEP_MAX, KEY_EPOCHS, POLICY_EPOCHS, EpochBudget
from meshfold_mesh.voter.policy.last_signed import Rank
from meshfold_mesh.voter.policy.policy_store import POLICY_KEY
from meshfold_mesh.voter.rebuild import EPOCHS_SKIPPED, POLICY_EPOCHS_SKIPPED
from meshfold_security import Epochs, KeyRotation, PolicyRecord
from meshfold_security.epochs import EPOCH_MAX

LEVEL: Final = mf.route("edge/tank/level", int, retention="7d")
SECRET: Final = ("read", "logical", "edge", "line", "secret", "event")
FIRST: Final = PolicyRecord(bytes(16), bytes(32), 1, 0)
DAY_MS: Final = 86_400_000


def with_rotation(rotation: KeyRotation) -> PolicyRecord:
    return replace(FIRST, epochs=Epochs((rotation,)))


def with_root(epoch: int) -> PolicyRecord:
    return with_rotation(KeyRotation((), epoch, 0, 0))


@pytest.mark.parametrize(
    "record",
    [
        replace(FIRST, policy_epoch=POLICY_EPOCHS.burst),
        replace(FIRST, log_index=INDEX_STEP_MAX + 2),
        with_root(KEY_EPOCHS.burst),
        with_rotation(KeyRotation(("read",), 1, 0, 0, above=(KEY_EPOCHS.burst,))),
        with_rotation(KeyRotation(SECRET, KEY_EPOCHS.burst, 0, 0, shreddable=True)),
    ],
    ids=["policy", "index", "root", "root by a prefix", "shreddable"],
)
def test_no_counter_can_jump(tmp_path: Path, record: PolicyRecord) -> None:
    with pytest.raises(MeshfoldError, match=r"at most|too far ahead"):
        EpochBudget(tmp_path / "budget").charge(FIRST, Rank(0, 0), record, DAY_MS)


def test_a_budget_survives_a_restart_refills_slowly_and_keeps_a_reserve_for_revocations(
    tmp_path: Path,
) -> None:
    def charge(record: PolicyRecord, now_ms: int) -> bool:
        with contextlib.suppress(QueueFull):
            EpochBudget(tmp_path / "budget").charge(FIRST, Rank(0, 0), record, now_ms)
            return True
        return False

    assert charge(with_root(3840), DAY_MS) and not charge(with_root(1), DAY_MS)
    assert not charge(with_root(1), 0), "a clock that was set back"
    later_ms = DAY_MS + KEY_EPOCHS.interval_ms
    assert not charge(with_root(2), later_ms) and charge(with_root(1), later_ms)
    assert charge(replace(FIRST, policy_epoch=1), later_ms), "the policy has its own budget"
    revoking = replace(with_root(256), revoked=frozenset({bytes(32)}))
    assert charge(revoking, later_ms) and not charge(revoking, later_ms)
    assert charge(replace(with_root(3840), voters=b"v" * 32), later_ms)


def test_two_budgets_last_as_long_as_the_manual_says() -> None:
    half_year_ms = 183 * DAY_MS
    assert 2 * (KEY_EPOCHS.burst + half_year_ms // KEY_EPOCHS.interval_ms) + EPOCHS_SKIPPED < EPOCH_MAX
    assert 2 * (POLICY_EPOCHS.burst + half_year_ms // POLICY_EPOCHS.interval_ms) < POLICY_EPOCHS_SKIPPED


@pytest.mark.mesh(voters=("a", "b", "c"))
@pytest.mark.slow
async def test_a_restore_repairs_a_mesh_whose_leader_has_raised_every_epoch_as_far_as_it_could(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    edge, office = await mesh.start("edge", "office")
    received: list[int] = []
    office.on(LEVEL, name="levels")(received.append)
    await edge.publish(LEVEL, 1)
    await mesh.until(lambda: received == [1])
    thief = mesh.node("b")
    assert thief is not None
    control = control_of(thief)
    while not control.leads:
        await mesh.command("control leader control --step-down")
        await mesh.advance("2s")
    backup = mesh.root_key.with_name("backup")
    await mesh.command(f"voter backup {backup} --state-dir {mesh.folder('a')}")

    store = control.policy_store
    monkeypatch.setattr(control.signing._budget, "charge", lambda *_: None)

    def raise_root(record: PolicyRecord, step: int) -> PolicyRecord:
        epoch = min(record.epochs.timeline(())[-1][1][0] + step, EPOCH_MAX)
        store.tree.store.generate_root_keys(epoch)
        now_ms = thief.admin.now_ms()
        rotation = KeyRotation((), epoch, now_ms, record.policy_epoch, store.tree.commitments((), (epoch,)))
        return replace(record, epochs=record.epochs.with_rotations([rotation], now_ms))

    async def attempt(make: Callable[[PolicyRecord], PolicyRecord]) -> bool:
        # It signs as often as it likes.
        control.signing._last_signed.rank = Rank(0, 0)
        with contextlib.suppress(MeshfoldError):
            await store.change(make)
            await store.publish()
            await mesh.advance("1s")
            return True
        return False

    def raise_policy(record: PolicyRecord, step: int) -> PolicyRecord:
        return replace(record, policy_epoch=record.policy_epoch + step)

    for step in (EPOCH_MAX, 16_384, 2048, 512):
        while await attempt(partial(raise_root, step=step)):
            assert store.record.epochs.timeline(())[-1][1][0] <= 2 * KEY_EPOCHS.burst
    for step in (2**31, 2**20, 4096):
        while await attempt(partial(raise_policy, step=step)):
            assert store.record.policy_epoch <= 2 * POLICY_EPOCHS.burst
    valid = store.record
    # The members' key needs no majority.
    store.tree.store.generate_members_key(65_535, 0)
    for node in (edge, office):
        parts_of(node).policy_sync.request_keys()
    await mesh.advance("10s")
    assert edge.admin.policy.rank == valid.rank and valid.policy_epoch >= 4096
    assert parts_of(edge).sealing.keyring.members_for(thief.admin.now_ms())[0] == 65_535
    await edge.publish(LEVEL, 2)
    await mesh.until(lambda: received == [1, 2])
    # An unsigned record in the log does not count as a step that was taken.
    await control.log.put(POLICY_KEY, replace(valid, policy_epoch=2**32 - 2, signatures=()).encode())
    assert not await attempt(lambda record: replace(record, policy_epoch=2**32 - 1))

    for voter in "abc":
        mesh.kill(voter)
    shutil.rmtree(mesh.folder("a"))
    await mesh.command(
        f"voter restore {backup} --state-dir {mesh.folder('a')} --key-file {mesh.root_key} --yes"
    )
    await mesh.restart("a")
    await mesh.until(lambda: all(own.admin.policy.policy_epoch >= 2**20 for own in (edge, office)))
    keyring = parts_of(edge).sealing.keyring
    assert max(vector[0] for _, _, vector in keyring.held()) == EPOCHS_SKIPPED
    assert keyring.members_for(edge.admin.now_ms())[0] == EPOCHS_SKIPPED
    await edge.publish(LEVEL, 3)
    await mesh.until(lambda: received == [1, 2, 3])

    # It can revoke and rotate again, and a new reader gets past the events whose keys are lost.
    await mesh.stop("office")
    await mesh.command("node retire office")
    await edge.publish(LEVEL, 4)
    late: list[int] = []
    guest = await mesh.start("guest")
    guest.on(LEVEL, name="late")(late.append)
    await edge.publish(LEVEL, 5)
    await mesh.until(lambda: 5 in late)
    await mesh.advance("30s")
    status = await mesh.status()
    (problem,) = status.problems
    assert "the consumer late has dead letters: 1" in problem and not status.silent
    assert late == [4, 5], "the others are from before its permission"
