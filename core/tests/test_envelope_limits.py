"""Texts and times that no batch can contain are rejected, and those in stored data are shortened."""

from datetime import UTC, datetime
from typing import Any

import pytest

import meshfold as mf
from meshfold.core import ManualClock
from meshfold.core.errors import WiringError
from meshfold_native import batch_events, batch_keys

LEVEL = mf.route("tank/water/level", float)
LONG = "k" * 4097


@pytest.mark.parametrize(
    ("envelope", "text"),
    [
        *(({name: LONG}, "more than 4096 bytes") for name in ("key", "device", "correlation", "clock")),
        ({"key": "漢" * 1366}, "more than 4096 bytes"),
        ({"key": LONG[:3000], "device": LONG[:3000]}, "count together"),
        ({"key": "\x1f" + LONG[:4095]}, "more than 4096 bytes"),
        ({"labels": [LONG]}, "more than 4096 bytes"),
        *(({name: "\ud800"}, "lone surrogate") for name in ("key", "device", "correlation")),
        ({"labels": ["\ud800"]}, "lone surrogate"),
        *(({"time": datetime(year, 1, 1, tzinfo=UTC)}, "years 1678 to 2261") for year in (1, 9999)),
        ({"time": 2**63}, "years 1678 to 2261"),
    ],
)
def test_an_invalid_envelope_publishes_nothing(envelope: dict[str, Any], text: str) -> None:
    with mf.Graph() as graph:
        with pytest.raises(WiringError, match=text):
            graph.publish(LEVEL, 1.0, **envelope)
        for name, valid in (("key", "a"), ("time", 1)):
            if envelope.keys() == {name}:
                with pytest.raises(WiringError, match=text):
                    graph.publish_many(LEVEL, [1.0, 2.0], **{f"{name}s": [valid, envelope[name]]})
        assert graph.flow.published(LEVEL) == 0


def test_a_stored_batch_with_long_keys_is_readable() -> None:
    with mf.Graph(clock=ManualClock()) as graph:
        tap = graph.links.tap(LEVEL, capacity=3, own=True)
        graph.publish_many(LEVEL, [1.0, 2.0, 3.0], times=[0, 0, 0], keys=[LONG[:4096], "A", "B"])
        batch = tap.drain()
    meta = batch.meta
    for short in (b"A", b"B"):
        # Releases before format level 5 wrote keys of any length. The first two bytes are 4,098.
        assert meta.count(b"\x01" + short) == 1
        meta = meta.replace(b"\x01" + short, b"\x82\x20" + LONG.encode() + short)
    events = batch_events(LEVEL, meta, batch.payload, batch.producer, batch.incarnation, ())
    keys = [event.key for event in events]
    assert [event.value for event in events] == [1.0, 2.0, 3.0]
    assert keys[0] == LONG[:4096]
    assert len(set(keys)) == 3 and {len(key) for key in keys} == {4096}
    assert batch_keys(meta)[0] == keys
