"""The file source reads each row once, whatever happens to its files between two polls."""

import gzip
import os
import random
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from connectors.tests.support.direct import declared
from meshfold.connectors import FileSource, Reading, Setup, Source
from meshfold.connectors.conformance import SourceConformance
from meshfold_connectors import file_source, file_tracker
from meshfold_connectors.tables import header
from meshfold_connectors.tables.rows import ROW_BYTES_MAX, RowFormat, RowParser
from meshfold_core.errors import ConfigError


def append(path: Path, data: str | bytes) -> None:
    with path.open("ab") as file:
        file.write(data.encode() if isinstance(data, str) else data)


class Logger:
    """Its folder is away while it is down, like a share that is not mounted."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._away = folder / "logs", folder / "away"
        self._away.mkdir()
        self._sends = 0

    async def start(self) -> None:
        self._away.rename(self._folder)

    def kill(self) -> None:
        if self._folder.exists():
            self._folder.rename(self._away)

    def pause(self) -> None:
        append(self._folder / "data.csv", " ")

    def resume(self) -> None:
        append(self._folder / "data.csv", "\n")

    def connector(self) -> Callable[[], Source]:
        fields = {"value": "number"}
        return partial(
            FileSource, self._folder, pattern="data.csv", format="csv", fields=fields, every="20ms"
        )

    async def send(self, numbers: Sequence[int]) -> None:
        path = self._folder / "data.csv"
        self._sends += 1
        if path.exists():
            path.rename(f"{path}.{self._sends}")
            # Files are read in the order of their times, and the clock of a file system is coarse.
            os.utime(f"{path}.{self._sends}", ns=(0, time.time_ns()))
        append(path, "number\n" + "".join(f"{number}\n" for number in numbers))
        os.utime(path, ns=(0, time.time_ns()))

    async def send_bad(self) -> None:
        append(self._folder / "data.csv", "broken\n")

    async def send_costly(self) -> None:
        append(self._folder / "data.csv", "1," * 400_000 + "\n")

    async def send_text(self, text: str) -> None:
        """The last row ends whichever quote is open, and is invalid."""
        append(self._folder / "data.csv", f'{text}\n"x"x\n')


@pytest.mark.slow
class TestSource(SourceConformance):
    @pytest.fixture
    def peer(self, tmp_path: Path) -> Logger:
        return Logger(tmp_path)


class _Idle(Exception):
    pass


class Follower:
    """Polls a source until it has nothing more, on a clock that the test moves."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.now_s = 0.0
        self.offset: bytes | None = None
        self.gaps: list[str] = []

        async def sleep(_: float) -> None:
            raise _Idle

        clock = {"monotonic": staticmethod(lambda: self.now_s), "time_ns": staticmethod(time.time_ns)}
        patch.setattr(file_source, "time", type("Clock", (), clock))
        patch.setattr("meshfold_connectors.file_source.asyncio.sleep", sleep)

    async def open(self, schema: Any = "int", pattern: str = "*", **options: Any) -> None:
        self.source = FileSource(self.folder, pattern=pattern, **options)
        self.setup = Setup("tested", "tested", declared(schema), self.offset)
        await self.source.open(self.setup)

    async def poll(self) -> list[Any]:
        """Return the values, and the reasons of other readings."""
        items: list[Reading] = []
        while True:
            try:
                readings = await self.source.read()
            except _Idle:
                plain = self.setup.route.schema.plain
                return [plain(item.value) if item.quality == "good" else item.reason for item in items]
            items += readings.items
            self.offset = readings.offset
            self.gaps += filter(None, [readings.missing])

    async def settle(self) -> list[Any]:
        values = await self.poll()
        self.now_s += file_tracker.GRACE_S + 1
        return values + await self.poll() + await self.poll()


@pytest.fixture
def follower(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Follower:
    return Follower(tmp_path, monkeypatch)


def rotate(path: Path, way: str) -> None:
    """Rotate as logrotate does, by renaming or by copying and truncating."""
    for number in range(len(list(path.parent.glob(f"{path.name}.*"))), 0, -1):
        Path(f"{path}.{number}").rename(f"{path}.{number + 1}")
    if way == "rename":
        path.rename(f"{path}.1")
    else:
        shutil.copyfile(path, f"{path}.1")
    path.write_bytes(b"")


@pytest.mark.soak_variants
@pytest.mark.slow
@pytest.mark.seeds(range(12))
@pytest.mark.parametrize("pattern", ["data.csv", "data.csv*"])
async def test_each_row_is_read_once_across_restarts_and_rotations(
    follower: Follower, pattern: str, seed: int
) -> None:
    dice = random.Random(seed)
    path = follower.folder / "data.csv"
    start = partial(follower.open, "int", pattern, format="csv", fields={"value": "number"})
    path.write_text("number,note\n")
    await start()
    await follower.poll()
    written, values = 0, []
    for _ in range(60):
        step = dice.choice(["write", "write", "poll", "half", "restart", "rename", "copy", "rewrite", "wait"])
        if step in ("write", "half"):
            numbers = range(written, written := written + dice.choice((1, 2, 150)))
            text = "".join(f'{number},"a\nb"\n' for number in numbers)
            cut = dice.randrange(len(text))
            append(path, text[:cut])
            values += await follower.poll() if step == "half" else []
            append(path, text[cut:])
        elif step in ("rename", "copy"):
            rotate(path, step)
            append(path, "number,note\n")
        elif step == "rewrite":
            shutil.copyfile(path, path.with_name(".new"))
            path.with_name(".new").replace(path)
        elif step == "restart":
            await start()
        else:
            values += await (follower.settle() if step == "wait" else follower.poll())
    values += await follower.settle()
    assert (sorted(values), follower.gaps) == (list(range(written)), [])


@pytest.mark.parametrize("copy", ["a.log.1", "a.1.log"])
async def test_a_copy_is_not_read_while_its_original_waits_to_be_truncated(
    follower: Follower, copy: str
) -> None:
    path = follower.folder / "a.log"
    append(path, "".join(f"{number}\n" for number in range(1000)))
    await follower.open()
    assert len(await follower.poll()) == 1000
    shutil.copyfile(path, path.with_name(copy))
    append(path, "1000\n")
    assert await follower.poll() == [1000]
    path.write_text("7\n")
    assert (await follower.settle(), follower.gaps) == ([7], [])


async def test_a_file_that_is_written_again_gives_only_its_new_rows(follower: Follower) -> None:
    path = follower.folder / "log"
    path.write_text("1\n2\n")
    await follower.open()
    values = await follower.poll()
    for text in ("", "1\n", "1\n2\n3\n"):
        path.write_text(text)
        values += await follower.poll()
    path.write_text("4\n5\n6\n7\n")
    assert (values + await follower.settle(), follower.gaps) == ([1, 2, 3, 4, 5, 6, 7], [])


async def test_new_files_with_the_same_content_are_all_read(follower: Follower) -> None:
    await follower.open(pattern="**/*.txt")
    (follower.folder / "day").mkdir()
    for number, name in enumerate(("a.txt", "b.txt", "day/c.txt")):
        path = follower.folder / name
        path.write_text("1\n")
        os.utime(path, (number, number))
        assert await follower.poll() == [1]
        path.unlink()


async def test_rows_that_may_be_lost_are_a_gap(follower: Follower) -> None:
    path = follower.folder / "log"
    path.write_text("1\n2")
    await follower.open()
    assert await follower.poll() == [1]
    path.write_text("3\n")
    assert await follower.settle() == [3]
    path.write_text("4\n")
    await follower.open()
    assert await follower.settle() == [4]
    assert follower.gaps == [
        "log was removed or truncated before its last 1 bytes were read",
        "log was replaced or truncated while the source did not run",
    ]


@pytest.mark.parametrize(("unread", "gaps"), [(b"", 0), (b"2\n", 1)])
async def test_a_compressed_file_with_unread_rows_is_a_gap(
    follower: Follower, unread: bytes, gaps: int
) -> None:
    path = follower.folder / "log"
    path.write_text("1\n")
    os.utime(path, (1, 1))
    await follower.open(pattern="log")
    assert await follower.poll() == [1]
    path.with_name("log.1.gz").write_bytes(gzip.compress(b"1\n" + unread))
    path.write_text("")
    assert (await follower.settle(), len(follower.gaps)) == ([], gaps)


async def test_a_stray_quote_holds_up_a_growing_file_only_for_a_minute(follower: Follower) -> None:
    path = follower.folder / "a.csv"
    path.write_text('number\n1\n"2\n')
    await follower.open(format="csv", fields={"value": "number"})
    values = await follower.poll()
    for number in (3, 4):
        follower.now_s += 40
        append(path, f"{number}\n")
        values += await follower.poll()
    assert [values[0], *values[2:]] == [1, 3, 4] and "quotes are not closed" in values[1]


async def test_a_last_row_without_an_end_waits_and_is_reported(follower: Follower) -> None:
    path = follower.folder / "log"
    path.write_text("1\n2")
    await follower.open()
    assert await follower.poll() == [1]
    follower.now_s += 100
    assert (await follower.poll(), len(follower.setup.problems.open())) == ([], 1)
    await follower.open(complete_after="2s")
    assert await follower.settle() == [2]
    append(path, "5\n6\n")
    assert await follower.poll() == ["log, line 2: it is the rest of an earlier row", 6]


async def test_since_now_skips_only_the_rows_of_the_first_start(follower: Follower) -> None:
    append(follower.folder / "a", "1\n2")
    await follower.open(since="now")
    assert await follower.poll() == []
    append(follower.folder / "a", "2\n")
    append(follower.folder / "b", "3\n")
    await follower.open(since="now")
    assert sorted(await follower.poll()) == [3, 22]


async def test_a_long_line_links_and_holes_hide_no_other_row(follower: Follower) -> None:
    (follower.folder / "link").symlink_to(follower.folder / "log")
    append(follower.folder / "log", b"\0" * (3 << 20) + b"1\n" + b"2" * (3 * ROW_BYTES_MAX) + b"\n3\n")
    await follower.open()
    values = await follower.poll()
    assert [value for value in values if isinstance(value, int)] == [1, 3] and len(values) > 2


ROW = {"name": "größe", "value": 1234.5}
GERMAN: dict[str, Any] = {"delimiter": ";", "decimal_comma": ["value"]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "options", "expected"),
    [
        ("\ufeffname, value\r\n\r\ngröße,1234.5,\r\nname,value\r\n".encode(), {}, [ROW]),
        ("name;value\ngröße;1.234,5\n".encode("utf-16"), GERMAN, [ROW]),
        ("\ufeffname;value\ngröße;1234,5\n".encode("utf-16-be"), GERMAN, [ROW]),
        (
            "logger 7\ngröße,1234.5\n".encode("latin-1"),
            {"encoding": "latin-1", "skip_lines": 1, "columns": [*ROW]},
            [ROW],
        ),
        (b'name,value\n"a ""b""\nc",\n', {}, [{"name": 'a "b"\nc', "value": None}]),
        (b'name,value\na\n"b"c,1\n\xff,1\na,1,2\nd,2\n', {}, [str, str, str, str, {"name": "d", "value": 2}]),
        (b"name;value\n4.711;4.711,0\na;4.711\n", GERMAN, [{"name": "4.711", "value": 4711}, str]),
        (b'name,value\r"a\rb",1\rc,2\r', {}, [{"name": "a\rb", "value": 1}, {"name": "c", "value": 2}]),
        ("name;value\rgröße;1234,5\r".encode("utf-16"), GERMAN, [ROW]),
        ("a\r\nb\r\nname;value\r\ngröße;1234,5\r\n".encode("utf-16"), GERMAN | {"skip_lines": 2}, [ROW]),
        (b"name,value,value\na,1,2\n", {}, []),
    ],
)
async def test_the_dialects_of_csv(
    follower: Follower, data: bytes, options: Any, expected: list[Any]
) -> None:
    await follower.open({"name": "str", "value": "float?"}, format="csv", **options)
    values = []
    for byte in data:
        append(follower.folder / "a.csv", bytes([byte]))
        values += await follower.poll()
    assert [str if isinstance(value, str) else value for value in values] == expected


@pytest.mark.parametrize(
    ("row", "options", "expected"),
    [
        (", ", {}, ["", None]),
        ("NA,2", {}, ["NA", True]),
        ('"NA", -999', {"null_values": ["NA", "-999"]}, [None, None]),
        ('NAP,"-9,9"', {"null_values": ["NA", "-9,9"], "decimal_comma": ["amps"]}, ["NAP", None]),
        (",0", {"null_values": [""]}, [None, False]),
    ],
)
async def test_a_missing_cell_is_null_for_every_type_and_in_expressions(
    follower: Follower, row: str, options: Any, expected: list[Any]
) -> None:
    append(follower.folder / "a.csv", f"number,state,amps\n1,{row}\n")
    fields = {"value": {"state": "state", "is_on": "to_float(amps) > 1"}}
    await follower.open({"state": "str?", "is_on": "bool?"}, format="csv", fields=fields, **options)
    (record,) = await follower.poll()
    assert [record.get("state"), record.get("is_on")] == expected


async def test_a_missing_cell_of_a_plain_number_is_bad_quality(follower: Follower) -> None:
    append(follower.folder / "a.csv", "number,amps\n1,\n")
    await follower.open("float", format="csv", fields={"value": "amps"}, null_values=[""])
    assert [reading.quality for reading in (await follower.source.read()).items] == ["bad"]


@pytest.mark.parametrize(("form", "markers"), [("lines", ["NA"]), ("csv", "NA"), ("csv", [-999])])
def test_null_values_are_strings_of_csv(tmp_path: Path, form: Any, markers: Any) -> None:
    with pytest.raises(ConfigError, match="null_values"):
        FileSource(tmp_path, pattern="*", format=form, null_values=markers)


async def test_a_line_can_have_any_end(follower: Follower) -> None:
    append(follower.folder / "log", "0\r1")
    await follower.open(since="now")
    append(follower.folder / "log", "\r2\r\n3\n4\r")
    assert await follower.poll() == [1, 2, 3, 4]


def table(numbers: range) -> str:
    return "number,note\n" + "".join(f"{number},{'x' * 150}\n" for number in numbers)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["truncate", "remove", "allocate"])
@pytest.mark.parametrize(("rows", "encoding"), [(2, "utf-8"), (10, "utf-16"), (100, "utf-8")])
async def test_a_slow_upload_of_the_same_file_gives_only_its_new_rows(
    follower: Follower, way: str, rows: int, encoding: str
) -> None:
    dice = random.Random(f"{way} {rows}")
    path = follower.folder / "a.csv"
    start = partial(follower.open, format="csv", fields={"value": "number"})
    path.write_text(table(range(rows)), encoding)
    await start()
    values = await follower.poll()
    if way == "remove":
        path.unlink()
        values += await follower.settle()
    data = table(range(rows + 5)).encode(encoding)
    for size in (0, *sorted(dice.sample(range(len(data)), 15)), len(data)):
        path.write_bytes(data[:size].ljust(len(data) if way == "allocate" else 0, b"\0"))
        values += await follower.settle()
        if dice.random() < 0.3:
            await start()
    assert (values, follower.gaps) == (list(range(rows + 5)), [])
    assert not follower.setup.problems.open()


async def test_a_stalled_upload_is_reported_and_a_shorter_file_with_other_rows_is_read(
    follower: Follower,
) -> None:
    path = follower.folder / "log"
    path.write_text("1\n2\n3\n4\n")
    await follower.open()
    await follower.poll()
    path.write_text("1\n2\n")
    await follower.poll()
    follower.now_s += 86_400
    assert await follower.poll() == [] and "is shorter" in str(follower.setup.problems.lines())
    path.write_text("1\n7\n")
    assert await follower.settle() == [1, 7] and not follower.setup.problems.open()


@pytest.mark.parametrize("count", [2000, 3000, 3500])
@pytest.mark.parametrize("is_restarted", [False, True])
async def test_another_file_with_the_same_first_rows_is_read_from_its_start_with_a_gap(
    follower: Follower, count: int, is_restarted: bool
) -> None:
    path, new = follower.folder / "log", follower.folder / ".new"
    path.write_text("".join(f"{number}\n" for number in range(3000)))
    await follower.open()
    await follower.poll()
    numbers = [9999 if number == 1500 else number for number in range(count)]
    new.write_text("".join(f"{number}\n" for number in numbers))
    new.replace(path)
    if is_restarted:
        await follower.open()
    assert await follower.settle() == numbers and "replaced" in follower.gaps[0]


@pytest.mark.parametrize("shared", [0, 1, 2])
async def test_one_dated_row_of_the_earlier_file_is_enough_for_a_gap(follower: Follower, shared: int) -> None:
    def dated(minutes: list[int]) -> str:
        return "at,number\n" + "".join(f"2026-01-01T00:{minute:02}:00Z,{minute}\n" for minute in minutes)

    path, new = follower.folder / "a.csv", follower.folder / ".new"
    path.write_text(dated([1, 2, 3]))
    await follower.open(format="csv", fields={"time": "at", "value": "number"})
    await follower.poll()
    minutes = [1, 2][:shared] + [4, 5, 6, 7]
    new.write_text(dated(minutes))
    new.replace(path)
    assert await follower.settle() == minutes
    assert any("same first rows" in gap for gap in follower.gaps) == bool(shared)


async def test_positions_have_no_checksums_before_their_format_level(follower: Follower) -> None:
    (follower.folder / "log").write_text("1\n2\n")
    await follower.open()
    await follower.poll()
    saved = file_source._SAVED.decode(follower.offset or b"")
    earlier = file_source._SAVED.decode(file_source._SAVED.encode(saved, 4))
    assert saved.positions[0].checksums and not earlier.positions[0].checksums


@pytest.mark.parametrize(
    ("name", "text", "is_repeated"),
    [
        ("b.csv", table(range(60)), True),
        ("a.csv", table(range(10, 60)), True),
        ("a.csv", table(range(60)).replace("49", "94"), True),
        ("a.csv", table(range(50, 60)), False),
        ("b.csv", table(range(50, 60)), False),
    ],
    ids=range(5),
)
async def test_rows_that_return_elsewhere_are_reported(
    follower: Follower, name: str, text: str, is_repeated: bool
) -> None:
    (follower.folder / "a.csv").write_text(table(range(50)))
    await follower.open(format="csv", fields={"value": "number"})
    await follower.poll()
    (follower.folder / name).write_text(text)
    assert (await follower.settle())[-1] == 59
    assert ("read twice" in str(follower.setup.problems.lines())) == is_repeated


async def test_rows_that_expand_are_spread_over_several_reads(follower: Follower) -> None:
    append(follower.folder / "a.csv", f"number,{'x' * 100_000}\n" + "".join(f"{n},\n" for n in range(250)))
    await follower.open(format="csv", fields={"value": "number"})
    first = await follower.source.read()
    follower.offset = first.offset
    await follower.open(format="csv", fields={"value": "number"})
    assert len(first.items) < 200
    assert [item.value for item in first.items] + await follower.poll() == list(range(250))


@pytest.mark.parametrize(
    "minutes",
    [range(0, 120, 30), range(-60, 180, 60), range(-70, 190, 7), range(180, -60, -15), range(-30, 40, 10)],
    ids=str,
)
@pytest.mark.parametrize("keys", ["a", "ab"])
async def test_the_rows_of_an_autumn_night_have_their_true_times(
    follower: Follower, minutes: range, keys: str
) -> None:
    night = datetime(2024, 10, 27, tzinfo=UTC)
    rows = [(key, night + timedelta(minutes=minute)) for key in keys for minute in minutes]
    lines = (f"{key},{at.astimezone(ZoneInfo('Europe/Berlin')):%F %T}\n" for key, at in rows)
    append(follower.folder / "a.csv", "key,at\n" + "".join(lines))
    await follower.open(
        format="csv", fields={"value": "1", "key": "key", "time": "at", "time_zone": "Europe/Berlin"}
    )
    items = (await follower.source.read()).items
    assert [item.time for item in items] == [int(at.timestamp()) * 10**9 for _, at in rows]


def test_the_rows_below_a_wide_header_do_not_each_read_it() -> None:
    reads = 0

    class Columns(list[str]):
        def __iter__(self) -> Iterator[str]:
            nonlocal reads
            reads += 1
            return super().__iter__()

    form = RowFormat(True, "utf-8", 0, Columns(map(str, range(1000))), ",", (), ())
    rows = RowParser(form, b"a\n", header.Columns()).rows(b"a\n" * 100, b"", is_final=False, is_stuck=False)
    assert [row.error for row in rows] == ["it has 1 columns instead of 1000"] * 100
    assert reads < 10
