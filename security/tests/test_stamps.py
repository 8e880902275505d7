"""The conversions of a stamp agree with its layout in docs/reference/wire.md."""

import doctest

import pytest

from meshfold_security import stamps
from meshfold_security.stamps import Stamp, first_stamp, last_stamp, stamp_ms


@pytest.mark.parametrize("wall_ms", [0, 1, 1_800_000_000_000, 2**48 - 1])
def test_a_stamp_has_six_bytes_of_milliseconds_and_two_of_a_counter(wall_ms: int) -> None:
    assert first_stamp(wall_ms).to_bytes(8) == wall_ms.to_bytes(6) + b"\0\0"
    assert last_stamp(wall_ms).to_bytes(8) == wall_ms.to_bytes(6) + b"\xff\xff"
    assert stamp_ms(Stamp(int.from_bytes(wall_ms.to_bytes(6) + b"\x80\x01"))) == wall_ms


def test_the_example_of_the_module_holds() -> None:
    failed, attempted = doctest.testmod(stamps)
    assert attempted and not failed
