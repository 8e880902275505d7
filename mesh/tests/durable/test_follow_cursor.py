"""The cursors of `Node.stream`."""

import pytest
from msgspec.structs import replace

import meshfold as mf
from meshfold.core.errors import WiringError
from meshfold_mesh.durable.offset import PassedCount, ReaderOffset
from meshfold_mesh.durable.subscriptions.cursor import decode_cursor, encode_cursor
from meshfold_security.stamps import Stamp

ORDERS = mf.route("shop/sales/orders", int, retention="1d")
PASSED = PassedCount("generation", 1, 2, 4, (Stamp(2**64 - 1), 6))


def round_trip(passed: PassedCount) -> PassedCount:
    cursor = encode_cursor(ORDERS, ReaderOffset(passed={ORDERS.address: passed}))
    return decode_cursor(ORDERS, cursor)[0].passed[ORDERS.address]


def test_a_cursor_keeps_the_count_of_passed_events() -> None:
    assert round_trip(PASSED) == PASSED


def test_a_cursor_keeps_the_expired_events_that_no_position_has_shown() -> None:
    cursor = encode_cursor(ORDERS, ReaderOffset(unclaimed={ORDERS.address: 3}))
    assert decode_cursor(ORDERS, cursor)[0].unclaimed == {ORDERS.address: 3}


@pytest.mark.parametrize("forged", [{"events": -1}, {"seq": 2**63}, {"recovered": (1, -1)}])
def test_a_count_out_of_range_is_rejected(forged: dict[str, object]) -> None:
    with pytest.raises(WiringError, match="not a cursor"):
        round_trip(replace(PASSED, **forged))
