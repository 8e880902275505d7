"""What a sink or the HTTP API sends shows the window of a result, and none for another event."""

import json
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pyarrow.parquet as pq
import pytest

from connectors.tests.support.direct import events_of, opened
from mesh.tests.support.window_results import HOUR_NS, hourly_result
from meshfold.connectors import Parquet
from meshfold_connectors.api.values import event_message
from meshfold_connectors.conformance.harness import RESULTS
from meshfold_connectors.influx_points import PointEncoder
from meshfold_connectors.messages import envelope_of, window_headers

pytestmark = pytest.mark.slow

START_NS = 22 * HOUR_NS
END_NS = 23 * HOUR_NS


def test_messages_and_points() -> None:
    result, (reading,) = hourly_result(RESULTS, 22), events_of(RESULTS, 1.0)
    envelope = json.loads(envelope_of(result))
    assert (envelope["window_start"], envelope["window_end"]) == (START_NS, END_NS)
    assert window_headers(result) == {
        "meshfold-window-start": str(START_NS),
        "meshfold-window-end": str(END_NS),
    }
    points = PointEncoder(RESULTS.schema, "load", ())
    assert f",window_start={START_NS}i,window_end={END_NS}i " in points.encode(result).line()
    message = event_message(result)
    assert message.window_start == "1970-01-01T22:00:00.000000000Z"
    assert message.window_end == "1970-01-01T23:00:00.000000000Z"

    sent = envelope_of(reading), points.encode(reading).line(), msgspec.json.encode(event_message(reading))
    assert "window" not in repr((sent, window_headers(reading)))


async def test_a_parquet_file(tmp_path: Path) -> None:
    async with opened(sink := Parquet(tmp_path), RESULTS):
        await sink.write([*events_of(RESULTS, 1.0), hourly_result(RESULTS, 22)], b"1")
    (file,) = tmp_path.glob("*.parquet")
    schema = pq.read_schema(file)
    assert schema.field("time").type.unit == "us" and "state_early" in schema.names
    assert pq.read_table(file, columns=["window_start", "window_end"]).to_pydict() == {
        "window_start": [None, datetime(1970, 1, 1, 22, tzinfo=UTC)],
        "window_end": [None, datetime(1970, 1, 1, 23, tzinfo=UTC)],
    }
