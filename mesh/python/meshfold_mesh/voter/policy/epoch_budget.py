"""Limits how fast a voter lets the epochs of the policy and of the keys rise.

Epochs are finite, and nodes compare them. A stolen leader that could reach the last one would leave no room
for a restore. Each voter therefore has a token bucket for each kind of epoch, and signs only what that
covers. A leader can turn to different voters, so it gets at most twice the budget of one.

The buckets are on disk, so a restart does not refill them. A change of the voters does, because it needs the
root key, and must be able to replace the keys at once.
"""

import contextlib
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from meshfold_core.errors import FrameRejected, QueueFull
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.files import write_private
from meshfold_mesh.voter.policy.last_signed import Rank
from meshfold_security import Epochs, PolicyRecord

__all__ = ("KEY_EPOCHS", "POLICY_EPOCHS", "EpochBudget")


class Rate(NamedTuple):
    """The size of a bucket, and the time in which it gains one epoch."""

    what: str
    burst: int
    interval_ms: int


#: A restore skips so many policy epochs that a leader needs most of a year to get there.
POLICY_EPOCHS: Final = Rate("changes of the policy", 16_384, 60_000)
#: For the root of the key tree and for shreddable routes. Other nodes of the tree begin again with each epoch
#: of the root. A leader needs half a year to use up all 65,534.
KEY_EPOCHS: Final = Rate("key rotations", 4096, 600_000)
#: This part of each bucket is only for records that revoke something, so that a member that causes rotations
#: can still be retired.
RESERVED_PARTS: Final = 16
#: The largest step of a record's index. It has 64 bits, so it needs no rate.
INDEX_STEP_MAX: Final = 1 << 16


class _Buckets(msgspec.Struct, frozen=True, array_like=True):
    """For each bucket, the refill time in milliseconds that it lacked at `at_ms`."""

    voters: bytes = b""
    at_ms: int = 0
    policy_ms: int = 0
    keys_ms: int = 0


_BUCKETS: Final = Codec("voter.epoch_budget", _Buckets, since=4)


class EpochBudget:
    """The buckets of one voter. They are full if their file is missing or damaged."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._buckets = _Buckets()
        with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):
            self._buckets = _BUCKETS.decode(path.read_bytes())

    def charge(self, valid: PolicyRecord, signed: Rank, record: PolicyRecord, now_ms: int) -> None:
        """Pay for a record before it is signed. The payment is on disk on return. Blocks.

        :param valid: the newest record that a majority is known to have signed
        :param signed: the rank that this voter has signed last, and so has paid for
        :raises QueueFull: if a bucket does not cover it
        :raises FrameRejected: with reason `policy` if its index jumps
        :raises OSError: if the file cannot be written
        """
        if record.log_index > max(valid.log_index, signed.log_index) + INDEX_STEP_MAX:
            raise FrameRejected("policy", "a record whose index is too far ahead")
        policy_step = max(0, record.policy_epoch - max(valid.policy_epoch, signed.policy_epoch))
        before = _highest(valid.epochs)
        key_step = max([0, *(epoch - before.get(path, 0) for path, epoch in _highest(record.epochs).items())])
        if not policy_step and not key_step:
            return
        old = self._buckets if self._buckets.voters == record.voters else _Buckets()
        passed_ms = max(0, now_ms - old.at_ms)
        revokes = not record.revoked <= valid.revoked
        new = _Buckets(
            record.voters,
            now_ms,
            _take(POLICY_EPOCHS, max(0, old.policy_ms - passed_ms), policy_step, revokes=revokes),
            _take(KEY_EPOCHS, max(0, old.keys_ms - passed_ms), key_step, revokes=revokes),
        )
        write_private(self._path, _BUCKETS.encode(new))
        self._buckets = new


def _highest(epochs: Epochs) -> dict[tuple[str, ...], int]:
    """Return the highest epoch of each shreddable route, and of the root, which other rotations name too."""
    highest: dict[tuple[str, ...], int] = {}
    for rotation in epochs.rotations:
        path, epoch = (rotation.path, rotation.epoch) if rotation.shreddable else ((), rotation.vector[0])
        highest[path] = max(highest.get(path, 0), epoch)
    return highest


def _take(rate: Rate, lacking_ms: int, step: int, *, revokes: bool) -> int:
    """Take epochs from a bucket, and return the refill time that it lacks then."""
    usable = rate.burst if revokes else rate.burst - rate.burst // RESERVED_PARTS
    lacking_ms += step * rate.interval_ms
    if step and lacking_ms > usable * rate.interval_ms:
        raise QueueFull(
            f"a voter signs at most {usable} {rate.what} in a burst, and then one every"
            f" {rate.interval_ms // 1000} s",
            fix="try again later. If nobody has asked for so many, a voter may be stolen",
            capacity=usable,
        )
    return lacking_ms
