"""The provisional results of open windows, with `update_every`."""

import pytest

from meshfold.core import Graph, ManualClock, WiringError, route, sum_

IN = route("open/test/in", int)
OUT = route("open/test/out", int)
HOUR = 3600 * 10**9
WINDOWS = {
    "tumbling": lambda pipe, **options: pipe.tumbling_window("1h", aggregate=sum_(), **options),
    "hopping": lambda pipe, **options: pipe.hopping_window("1h", "1h", aggregate=sum_(), **options),
    "calendar": lambda pipe, **options: pipe.calendar_window("1h", aggregate=sum_(), **options),
}


class Rig:
    def __init__(self, build, start_ns=100 * HOUR):
        self.clock = ManualClock(start_ns)
        self.graph = Graph(clock=self.clock)
        self.operator = build(self.graph.pipe(IN)).into(OUT)
        self.events = []
        self.graph.observe(OUT, self.events.append, provisional=True)

    def after(self, seconds):
        self.clock.advance(seconds)
        self.graph.advance()
        taken, self.events[:] = [(event.key, event.value, event.provisional) for event in self.events], []
        return taken


@pytest.mark.parametrize("kind", WINDOWS)
def test_changes_share_an_update_and_a_quiet_key_has_none(kind):
    rig = Rig(lambda pipe: WINDOWS[kind](pipe, update_every="1m"))
    rig.graph.publish_many(IN, [1, 2], keys=["a", "b"])
    assert rig.after(30) == []
    rig.graph.publish(IN, 4, key="a")
    assert rig.after(30) == [("a", 5, True), ("b", 2, True)]
    rig.graph.publish(IN, 8, key="a")
    assert rig.after(59) == []
    assert rig.after(1) == [("a", 13, True)]
    assert rig.after(1800) == []
    rig.graph.publish(IN, 16, key="b")
    rig.graph.finish()
    assert rig.after(60) == [("a", 13, False), ("b", 18, False)]


def test_a_batch_without_keys_is_a_change():
    rig = Rig(lambda pipe: WINDOWS["tumbling"](pipe, update_every="1m"))
    for total in (100, 200):
        rig.graph.publish_many(IN, [1] * 100)
        assert rig.after(60) == [(None, total, True)]


def test_each_overlapping_window_is_updated():
    rig = Rig(lambda pipe: pipe.hopping_window("2h", "1h", aggregate=sum_(), update_every="1m"))
    rig.graph.publish(IN, 1)
    assert rig.after(60) == [(None, 1, True)] * 2


def test_a_later_window_replaces_the_updates_that_it_has_had():
    def build(pipe):
        hours = WINDOWS["tumbling"](pipe, update_every="1m")
        return hours.tumbling_window("1d", aggregate=sum_(), update_every="1m", ahead_max="1m")

    rig = Rig(build)
    for total in (1, 2):
        rig.graph.publish(IN, 1)
        assert rig.after(60) + rig.after(60) == [(None, total, True)]


def test_a_state_fits_any_interval_and_keeps_its_pending_update():
    plain = Rig(WINDOWS["calendar"])
    plain.graph.publish(IN, 1)
    first = Rig(lambda pipe: WINDOWS["calendar"](pipe, update_every="1m"))
    first.operator.restore(plain.operator.checkpoint())
    first.after(1000)
    first.graph.publish(IN, 2)
    # Its steady clock is behind.
    second = Rig(lambda pipe: WINDOWS["calendar"](pipe, update_every="10s"))
    second.operator.restore(first.operator.checkpoint())
    assert second.after(10) == [(None, 3, True)]


def test_updates_are_never_taken_for_the_result():
    rig = Rig(lambda pipe: WINDOWS["tumbling"](pipe, update_every="1m").results("final"))
    rig.graph.publish(IN, 1)
    assert rig.after(60) == []
    updated = WINDOWS["tumbling"](rig.graph.pipe(IN), update_every="1m")
    updated.into(OUT)
    with pytest.raises(WiringError, match="only its first values"):
        updated.results("first")
    with pytest.raises(WiringError, match="update_every"):
        WINDOWS["tumbling"](rig.graph.pipe(IN), update_every=0)
