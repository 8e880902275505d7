"""`key_by` with `waits_for="writers"` in a local graph, in which each device is an origin."""

from collections.abc import Callable
from typing import Any

import pytest

import meshfold as mf
from meshfold_core.errors import WiringError
from meshfold_core.operators.graph_state import capture_state, restore_state

HOUR = 3600 * 10**9
READINGS = mf.route("{meter}/power/customer", str)
KEYS = pytest.mark.parametrize("by", [mf.value, str], ids=["expression", "function"])


class Bills:
    """Counts the readings of each customer in windows of ten hours. A reading is the name of its customer."""

    def __init__(self, by: Any = mf.value, then: Callable[[Any], Any] = lambda pipe: pipe) -> None:
        self.graph = mf.Graph()
        self.seen: list[tuple[str, int]] = []
        counts = self.graph.pipe(READINGS).key_by(by, waits_for="writers")
        counts = then(counts.tumbling_window("10h", aggregate=mf.count()))
        output = mf.route("office/power/bills", int)
        counts.into(output, name="bills")
        self.graph.observe(output, lambda event: self.seen.append((event.key, event.value)))

    def read(self, hour: int, **customers: str) -> None:
        for meter, customer in customers.items():
            self.graph.publish(READINGS.of(meter), customer, time=hour * HOUR)


@KEYS
def test_a_key_waits_for_its_own_devices_only(by: Any) -> None:
    bills = Bills(by)
    bills.read(1, a1="ann", a2="ann", dead="bob")
    bills.read(11, a1="ann")
    assert bills.seen == []
    bills.read(11, a2="ann")
    assert bills.seen == [("ann", 2)]


@KEYS
def test_a_key_stops_waiting_for_a_device_that_has_moved(by: Any) -> None:
    bills = Bills(by)
    bills.read(1, flat="ann", garage="ann")
    bills.read(5, flat="bob")
    bills.read(11, garage="ann")
    assert bills.seen == [("ann", 2)]


def test_an_older_reading_does_not_undo_a_move() -> None:
    bills = Bills()
    bills.read(1, flat="ann", garage="ann")
    bills.read(5, flat="bob")
    bills.read(2, flat="ann")
    bills.read(11, garage="ann")
    assert bills.seen == [("ann", 3)]


def test_a_key_without_devices_follows_the_most_advanced_one_also_in_a_later_window() -> None:
    bills = Bills(then=lambda pipe: pipe.tumbling_window("20h", aggregate=mf.sum_()).map(int))
    bills.read(1, flat="ann", other="cy", dead="dan")
    bills.read(5, flat="bob")
    bills.read(19, other="cy")
    assert bills.seen == []
    bills.read(21, other="cy")
    assert sorted(bills.seen) == [("ann", 1), ("cy", 2)]


def test_a_device_that_alternates_between_keys_is_waited_for_by_both() -> None:
    bills = Bills()
    for hour, tariff in enumerate(["day", "night", "day", "night"]):
        bills.read(hour, flat=tariff)
    bills.read(11, other="cy")
    assert bills.seen == []
    bills.read(12, flat="day")
    assert sorted(bills.seen) == [("day", 2), ("night", 2)]


def test_a_key_waits_for_an_origin_until_all_its_meters_have_moved() -> None:
    bills = Bills()

    def read(hour: int, meter: str, customer: str) -> None:
        bills.graph.publish(READINGS.of("gateway"), customer, key=meter, time=hour * HOUR)

    read(1, "flat", "ann")
    read(1, "garage", "ann")
    read(2, "flat", "bob")
    bills.read(11, other="cy")
    assert bills.seen == []
    read(3, "garage", "bob")
    assert bills.seen == [("ann", 2)]


def test_a_key_with_many_devices_waits_only_for_them() -> None:
    bills = Bills()
    flats = {f"flat{number}": "landlord" for number in range(50)}
    bills.read(1, dead="bob", **flats)
    bills.read(11, **dict(list(flats.items())[1:]))
    assert bills.seen == []
    bills.read(11, flat0="landlord")
    assert bills.seen == [("landlord", 50)]


def test_a_checkpoint_has_the_keys_of_each_device() -> None:
    before, after = Bills(), Bills()
    before.read(1, flat="ann", shop="bob", other="cy", dead="dan")
    before.read(2, shop="eve")
    restore_state(after.graph, capture_state(before.graph))
    after.read(5, flat="eve")
    after.read(11, other="cy")
    assert sorted(after.seen) == [("ann", 1), ("bob", 1), ("cy", 1)]


def test_a_wrong_choice_is_refused() -> None:
    pipe = mf.Graph().pipe(READINGS)
    with pytest.raises(WiringError, match="unknown waits_for 'own'"):
        pipe.key_by(mf.value, waits_for="own")
    with pytest.raises(WiringError, match="already waits only for its own device"):
        pipe.key_by(mf.value, per_device=True, waits_for="writers")
