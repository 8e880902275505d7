"""What a voter signed is remembered over restarts, whichever byte of it is damaged."""

from pathlib import Path

import pytest

from meshfold.core.errors import StoreDamaged
from meshfold_mesh.voter.policy.last_signed import LastSigned

DIGEST = bytes(range(32))


def test_one_damaged_byte_forgets_nothing_and_two_copies_lost_are_told(tmp_path: Path) -> None:
    path = tmp_path / "signed"
    assert LastSigned(path).rank == (0, 0)
    LastSigned(path).save((7, 300), DIGEST)
    whole = path.read_bytes()
    for place in range(len(whole)):
        path.write_bytes(whole[:place] + bytes([whole[place] ^ 16]) + whole[place + 1 :])
        found = LastSigned(path)
        assert (found.rank, found.digest) == ((7, 300), DIGEST)
    for lost in (b"", whole[:40], bytes(len(whole) - 1) + b"\1"):
        path.write_bytes(lost)
        with pytest.raises(StoreDamaged, match="unknown which policy"):
            LastSigned(path)
