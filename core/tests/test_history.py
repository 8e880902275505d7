"""A `History` becomes a table, is saved and loaded without a mesh, and is run through operators."""

import csv
import json
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, TypedDict

import numpy
import polars
import pyarrow as pa
import pytest

import meshfold as mf
from meshfold.core import ManualClock
from meshfold.core.errors import ConfigError, SchemaMismatch, WiringError
from meshfold_core.history.gap import Gap
from meshfold_core.history.history import WRITTEN_MAX
from meshfold_core.history.writer import HistoryWriter
from meshfold_native import with_payload

pytestmark = pytest.mark.slow

SECOND = 10**9
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@dataclass
class Trip:
    km: float
    began: datetime
    fare: Decimal
    stops: list[str]
    driver: str | None = None


Note = TypedDict("Note", {"=name": str, "number": float})
TRIPS = mf.route("truck-1/log/trips", Trip)
SPEEDS = mf.route("{vehicle}/gps/speed", float)
FAST = mf.route("hub/gps/fast", float)
GAP = Gap(TRIPS.text, "expired", 3, None, SECOND)


def trips() -> mf.History[Trip]:
    """Two trips, of which the later one was stored first."""
    with mf.Graph() as graph:
        late = graph.publish(TRIPS, Trip(2.5, NOON, Decimal("9.50"), ["a", "b"], "ada"), time=2 * SECOND)
        early = graph.publish(TRIPS, Trip(1, NOON, Decimal(4), []), time=SECOND, key="k", parents=[late])
    return mf.History(TRIPS, [late, early], [GAP])


def speeds(*samples: tuple[str, int, float]) -> mf.History[float]:
    """Each sample has a vehicle, the second in which it is published, and a value."""
    events: list[mf.Event[float]] = []
    clock = ManualClock()
    with mf.Graph(clock=clock) as graph:
        graph.observe(SPEEDS, events.append)
        now = 0
        for vehicle, second, value in samples:
            clock.advance(second - now)
            now = second
            graph.publish(SPEEDS.of(vehicle), value)
    return mf.History(SPEEDS, events)


def test_each_field_is_a_column_of_its_type() -> None:
    frame = polars.DataFrame(trips())
    assert frame.columns == [
        "time",
        "device",
        "key",
        "km",
        "began",
        "fare",
        "stops",
        "driver",
        "state_partial",
        "id",
    ]
    assert frame["time"].dtype == polars.Datetime("ns", "UTC")
    assert frame.drop("time", "device", "id").rows() == [
        ("k", 1.0, NOON, Decimal(4), [], None, False),
        (None, 2.5, NOON, Decimal("9.5"), ["a", "b"], "ada", False),
    ]


def test_a_pandas_frame_has_timestamps_ids_and_exact_integers() -> None:
    counts = mf.route("meter/line/counts", int | None)
    with mf.Graph() as graph:
        events = [graph.publish(counts, count, time=NOON) for count in (2**53 + 1, None)]
    history = mf.History(counts, events)
    frame = history.to_pandas()
    assert list(frame["time"]) == [NOON, NOON]
    assert list(frame["id"]) == [event.id for event in events]
    assert (frame["value"][0], list(frame["value"].isna())) == (2**53 + 1, [False, True])
    with pytest.raises(TypeError, match="to_pandas"):
        type(frame)(history)


def test_an_empty_history_has_the_same_columns() -> None:
    empty = mf.History(TRIPS, []).to_arrow().schema
    readings = mf.History(TRIPS, [event for event in trips() if not event.parents])
    assert len(readings) == 1
    assert {field.name: field.type for field in empty} == {
        field.name: field.type for field in readings.to_arrow().schema
    }


def test_a_field_keeps_its_name_and_a_batch_has_its_rows() -> None:
    batches = mf.route("lab/scope/samples", mf.Schema.arrow(pa.schema([("time", pa.int64())])))
    with mf.Graph() as graph:
        event = graph.publish(batches, pa.record_batch({"time": [7, 8]}))
    table = pa.table(mf.History(batches, [event]))
    assert (table.column_names, table["time"].to_pylist()) == (
        ["event_time", "device", "key", "time", "id"],
        [7, 8],
    )


def test_a_saved_history_is_loaded_whole_without_a_mesh(tmp_path: Path) -> None:
    past = trips()
    past.save(tmp_path / "trips.arrow")
    loaded = mf.History.load(tmp_path / "trips.arrow", TRIPS)

    def parts(history: mf.History[Trip]) -> list[tuple[Any, ...]]:
        return [(event.id, event.time, event.key, event.parents, event.value) for event in history]

    assert parts(loaded) == parts(past)
    assert loaded.gaps == (GAP,)
    assert [path.name for path in tmp_path.iterdir()] == ["trips.arrow"]


def test_a_file_is_read_with_a_later_schema(tmp_path: Path) -> None:
    @dataclass
    class Tolled(Trip):
        toll: int = 0

    trips().save(tmp_path / "trips.arrow")
    loaded = mf.History.load(tmp_path / "trips.arrow", mf.route(TRIPS.text, Tolled))
    assert [(trip.km, trip.toll) for trip in loaded.values] == [(1, 0), (2.5, 0)]


def test_a_file_that_gives_no_events_says_so(tmp_path: Path) -> None:
    path = tmp_path / "trips.arrow"
    with pytest.raises(ConfigError, match="cannot read"):
        mf.History.load(path, TRIPS)
    trips().save(path)
    with pytest.raises(ConfigError, match="has the events of truck-1/log/trips"):
        mf.History.load(path, FAST)
    with pytest.raises(SchemaMismatch):
        mf.History.load(path, mf.route(TRIPS.text, bool))
    whole = path.read_bytes()
    for length in (0, len(whole) // 2, len(whole) - 1):
        path.write_bytes(whole[:length])
        with pytest.raises(ConfigError, match="damaged"):
            mf.History.load(path, TRIPS)


def test_other_formats_have_the_columns(tmp_path: Path) -> None:
    for ending in ("parquet", "csv", "jsonl"):
        trips().save(tmp_path / f"trips.{ending}")
    assert (
        polars.read_parquet(tmp_path / "trips.parquet")
        .drop("id")
        .sort("time")
        .equals(polars.DataFrame(trips()).drop("id"))
    )
    first = next(csv.DictReader((tmp_path / "trips.csv").read_text().splitlines()))
    assert (first["time"], first["stops"]) == ("1970-01-01T00:00:02.000000000Z", '["a", "b"]')
    assert [json.loads(line)["km"] for line in (tmp_path / "trips.jsonl").read_text().splitlines()] == [
        2.5,
        1,
    ]
    with pytest.raises(ConfigError, match="parquet"):
        trips().save(tmp_path / "trips.xlsx")


def test_no_cell_of_a_csv_file_is_a_formula(tmp_path: Path) -> None:
    notes = mf.route("shop/desk/notes", Note)
    formulas = ["=cmd|x", "+A1", "-2+3", "@SUM(A1)", "\t=1", "\r=1", " =1", "\uff1d1", "'=1", "-1\n=1"]
    plain = ["-9.50", "+1e-3", "-Infinity", "a=b", "'quoted'", ""]
    values: list[Note] = [{"=name": text, "number": -1.5} for text in formulas + plain]
    with mf.Graph() as graph:
        events = [graph.publish(notes, note, key="=k") for note in values]
    mf.History(notes, events).save(tmp_path / "notes.csv")
    with (tmp_path / "notes.csv").open(newline="", encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    assert [row["'=name"] for row in rows] == [f"'{text}" for text in formulas] + plain
    assert {(row["key"], row["number"]) for row in rows} == {("'=k", "-1.5")}


def test_a_changed_pipeline_shows_its_differences(tmp_path: Path) -> None:
    speeds(("a", 1, 70.0), ("b", 2, 90.0), ("a", 3, 120.0), ("b", 4, 60.0)).save(tmp_path / "day.arrow")
    past = mf.History.load(tmp_path / "day.arrow", SPEEDS)
    before = past.through(lambda graph: graph.pipe(SPEEDS).filter(lambda kmh: kmh > 80).into(FAST))[FAST]

    def changed(graph: mf.Graph) -> None:
        graph.pipe(SPEEDS).filter(lambda kmh: kmh in (70, 120)).map(lambda kmh: min(kmh, 100.0)).into(FAST)

    differences = past.through(changed)[FAST].differences(before)
    assert [(change.kind, change.device) for change in differences] == [
        ("added", "a"),
        ("removed", "b"),
        ("changed", "a"),
    ]
    assert repr(differences[2]).endswith("120.0 -> 100.0>")
    assert not before.differences(before)


def test_timers_fire_as_they_did_without_any_waiting() -> None:
    past = speeds(("a", 0, 1.0), ("a", 1, 2.0), ("a", 3600, 3.0), ("a", 7200, 4.0))
    calm = past.through(lambda graph: graph.pipe(SPEEDS).debounce("10s").into(FAST))[FAST]
    assert calm.values == [2.0, 3.0, 4.0]


def test_the_last_windows_close() -> None:
    def add_up(graph: mf.Graph) -> None:
        graph.pipe(SPEEDS).tumbling_window("1h", aggregate=mf.sum_()).into(FAST)

    sums = speeds(("a", 1, 1.0), ("b", 2, 2.0), ("a", 3, 3.0), ("a", 7000, 5.0)).through(add_up)[FAST]
    assert sorted((event.device, event.value) for event in sums) == [("a", 4.0), ("a", 5.0), ("b", 2.0)]


def test_a_pipeline_that_fails_or_reads_something_else_says_so() -> None:
    past = speeds(("a", 1, 0.0))
    with pytest.raises(WiringError, match="does not read"):
        past.through(lambda graph: None)
    with pytest.raises(WiringError, match="has failed"):
        past.through(lambda graph: graph.pipe(SPEEDS).map(lambda kmh: 1 / kmh).into(FAST))


def test_no_file_omits_the_mark_of_a_result_that_follows_many_readings(tmp_path: Path) -> None:
    with mf.Graph() as graph:
        readings = [graph.publish(FAST, 1.0, time=SECOND) for _ in range(WRITTEN_MAX)]
        result = graph.publish(FAST, 2.0, time=2 * SECOND, taints=["STATE_PARTIAL"])
    path = tmp_path / "all.csv"
    mf.History(FAST, [*readings, result]).save(path)
    assert polars.read_csv(path).filter("state_partial")["value"].to_list() == [2.0]

    # An export writes the readings before it has seen the result.
    with HistoryWriter(tmp_path / "export.csv", FAST) as writer:
        writer.write(readings[:1])
        with pytest.raises(ConfigError, match="state_partial"):
            writer.write([result])
    assert list(tmp_path.iterdir()) == [path]


@dataclass
class Scan:
    ranges: Annotated[Any, mf.Schema.tensor("float32", 2)]
    ticks: Annotated[Any, mf.Schema.tensor("uint64", 1)]
    echoes: Annotated[Any, mf.Schema.tensor("complex64", 1)]
    rate: float
    trip: Trip | None = None


def test_each_field_of_a_record_with_tensors_is_a_column(tmp_path: Path) -> None:
    route = mf.route("robot/lidar/scans", Scan)
    scan = Scan(
        numpy.array([[0.5, numpy.inf]], "float32"),
        numpy.array([2**64 - 1], "uint64"),
        numpy.array([1 + 2j], "complex64"),
        10.0,
        Trip(2.5, NOON, Decimal(4), ["a"]),
    )
    with mf.Graph() as graph:
        history = mf.History(route, [graph.publish(route, scan)])
    history.save(tmp_path / "scans.parquet")
    for frame in polars.DataFrame(history), polars.read_parquet(tmp_path / "scans.parquet"):
        assert frame["ranges", "ticks", "echoes", "rate"].rows() == [
            ([[0.5, numpy.inf]], [2**64 - 1], [[1.0, 2.0]], 10.0)
        ]
        assert frame["trip"][0]["fare"] == Decimal(4)
    history.save(tmp_path / "scans.csv")
    assert polars.read_csv(tmp_path / "scans.csv")["ranges", "rate"].rows() == [('[[0.5, "Infinity"]]', 10.0)]


def test_a_tensor_of_integers_keeps_their_size() -> None:
    route = mf.route("robot/camera/masks", mf.Schema.tensor("uint8", 2))
    with mf.Graph() as graph:
        table = mf.History(route, [graph.publish(route, numpy.ones((1, 2), "uint8"))]).to_arrow()
    assert table["value"].type == pa.list_(pa.list_(pa.uint8()))
    assert table["value"].to_pylist() == [[[1, 1]]]


@dataclass
class Stop:
    name: str
    at: datetime
    riders: int | None = None
    load: float = 0.0
    is_last: bool = False


STOPS = mf.route("bus/log/stops", Stop)
AT = '"at":"2030-01-01T13:00:00+01:00"'


@pytest.mark.parametrize(
    "payload",
    [
        f'{{"name":"a",{AT},"riders":{2**63 - 1},"load":0.1,"is_last":true}}',
        f'{{\n "load": 3,\n "name": "2030-01-01",\n {AT}\n}}',
        f'{{"name":"\\u00e9\\ud83d\\ude8c\\n",{AT},"riders":null,"load":2.2250738585072011e-308}}',
        f'{{"name":"a",{AT},"undeclared":[1]}}',
        f'{{"name":"a","name":"b",{AT}}}',
        f'{{"name":"",{AT},"riders":{-(2**63)},"load":1e300,"is_last":false}}',
    ],
)
def test_a_table_has_what_python_reads_from_the_json(payload: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshfold_core.history.table.CHUNK_EVENTS", 2)
    with mf.Graph() as graph:
        events = [
            graph.publish(STOPS, Stop("x", NOON), time=time, key=key)
            for time, key in enumerate(["é", None, "k"])
        ]
    events[1] = with_payload(events[1], STOPS, payload.encode())
    assert mf.History(STOPS, events).to_arrow().drop_columns("time").to_pylist() == [
        {"device": None, "key": event.key, "at": NOON, "id": event.id}
        | {name: json.loads(event.payload or b"").get(name) for name in ("name", "riders", "load", "is_last")}
        for event in events
    ]


@pytest.mark.parametrize("extension", ["parquet", "csv"])
def test_a_row_of_a_file_takes_few_python_calls(tmp_path: Path, extension: str) -> None:
    with mf.Graph() as graph:
        history = mf.History(FAST, [graph.publish(FAST, time / 3, time=time) for time in range(2000)])
    path = tmp_path / f"fast.{extension}"
    history.save(path)
    calls: list[str] = []
    sys.setprofile(lambda _, event, __: calls.append(event))
    try:
        history.save(path)
    finally:
        sys.setprofile(None)
    assert calls.count("call") <= 4 * len(history)
