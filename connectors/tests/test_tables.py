"""A table gives the same rows however it was saved. What is ambiguous is refused, and loses nothing."""

import csv
import io
import math
import random
from datetime import UTC, datetime, timedelta
from fractions import Fraction

import pytest

from connectors.tests.test_files import Follower, append
from meshfold_connectors.modbus_tag_list import read_tags
from meshfold_connectors.scaling import scaler
from meshfold_core.errors import ConfigError

SCHEMA = {"celsius": "float", "note": "str"}
FIELDS = {"key": "sensor", "time": "at", "time_zone": "UTC"}
TIMES = (
    "%Y-%m-%dT%H:%M:%SZ",
    "%Y-%m-%d %H:%M:%S UTC",
    "%Y/%m/%d %H:%M:%S",
    "%d.%m.%Y %H:%M:%S",
    "%m/%d/%Y %I:%M:%S %p",
)


@pytest.fixture
def follower(tmp_path, monkeypatch):
    return Follower(tmp_path, monkeypatch)


def problems(follower):
    return " | ".join(f"{problem.text}" for problem in follower.setup.problems.open())


def saved(dice, rows):
    """Return the bytes of a table in a random form. Its first row shows how it spells numbers and dates."""
    delimiter = dice.choice(",;\t")
    marks = dice.choice([{",": ""}, {}, {",": "", ".": ","}, {",": ".", ".": ","}, {",": "\xa0", ".": ","}])
    if delimiter == ";" and not marks:
        marks = {",": ""}
    time_format = dice.choice(TIMES)
    header = [dice.choice([name, name.upper(), name.title()]) for name in ("at", "sensor", "celsius", "note")]
    table = [
        [f"{at:{time_format}}", sensor, f"{celsius:,}".translate(str.maketrans(marks)), note]
        for at, sensor, celsius, note in rows
    ]
    table = [header, *table]
    if dice.random() < 0.3:
        table = [[*row, "checked" if index else "Remarks"] for index, row in enumerate(table)]
    order = dice.sample(range(len(table[0])), len(table[0]))
    table = [
        [dice.choice(["", " "]) + row[at] + dice.choice(["", " ", "\xa0"]) for at in order] for row in table
    ]
    for _ in range(dice.randrange(3)):
        table.insert(dice.randrange(len(table) + 1), [""] * dice.choice([0, len(order)]))
    table[:0] = dice.choice([[], [["Line 7"]], [["Line 7", *[""] * (len(order) - 1)], ["Sensor", "all"], []]])
    text = io.StringIO()
    quoting = dice.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    csv.writer(text, delimiter=delimiter, quoting=quoting, lineterminator="\r\n").writerows(table)
    lines = text.getvalue().replace("\r\n", dice.choice(["\n", "\r\n", "\r", " \n"]))
    lines = dice.choice(["", "", f"sep={delimiter}\n"]) + lines
    return lines.encode(dice.choice(["utf-8", "utf-8-sig", "utf-16"]))


@pytest.mark.seeds(range(3))
async def test_a_random_table_is_read_back_in_any_form(follower, seed):
    dice = random.Random(seed)
    for number in range(20):
        rows = [(datetime(2030, 1, 13, 20, tzinfo=UTC), "oven-1", 1021.5, "ok")]
        for _ in range(dice.randrange(6)):
            at = rows[0][0] + timedelta(seconds=dice.randrange(300 * 86_400))
            celsius = round(dice.uniform(-1, 1) * 10 ** dice.randrange(8), dice.randrange(5))
            note = dice.choice(["ok", "Tür offen", 'a "b", c; d', "two\nlines", "1,5", "01/02/2030"])
            rows.append((at, f"oven-{dice.randrange(3)}", celsius, note))
        (follower.folder / f"{number}.csv").write_bytes(data := saved(dice, rows))
        await follower.open(SCHEMA, f"{number}.csv", format="csv", fields=FIELDS)
        readings = (await follower.source.read()).items
        assert [item.reason for item in readings if item.quality != "good"] == [], data
        plain = follower.setup.route.schema.plain
        assert [(item.time, item.key, plain(item.value)) for item in readings] == [
            (int(at.timestamp()) * 10**9, sensor, {"celsius": celsius, "note": note})
            for at, sensor, celsius, note in rows
        ], data


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("n;x\n21.5;\n21.625;\n", {}, [21.5, 21.625]),
        ("n;x\n21,625;\n", {}, [21.625]),
        (
            "n;x\n21,5;\n21.625;\n",
            {},
            [21.5, "a.csv, line 3: 21.625 has a point in a column with decimal commas"],
        ),
        ("n;x\n21.5;\n21.625;\n", {"decimal_comma": ["n"]}, [21.5, "line 3: 21.625 has a point"]),
        ('n,x\n"1,234",\n', {}, ["line 2: the comma of 1,234 can be a decimal comma, or separate thousands"]),
        ('n,x\n"1,234",\n', {"decimal_comma": ["n"]}, [1.234]),
        ('n,x\n"1,234",\n0.5,\n', {}, [1234, 0.5]),
        ("n\r\n\r\n1\r\nx\r\n", {}, [1, "a.csv, line 4: "]),
    ],
)
async def test_a_number_is_refused_only_if_it_has_two_meanings(follower, text, options, expected):
    append(follower.folder / "a.csv", text)
    await follower.open("float", format="csv", fields={"value": "n"}, **options)
    for got, wanted in zip(await follower.poll(), expected, strict=True):
        assert wanted in got if isinstance(wanted, str) else got == wanted


async def test_a_date_with_two_meanings_is_refused_with_its_line(follower):
    append(follower.folder / "a.csv", "at,n\n02/02/2030 08:00,1\n01/02/2030 08:00,2\n")
    await follower.open(format="csv", fields={"value": "n", "time": "at", "time_zone": "UTC"})
    refusal = "a.csv, line 3: 01/02/2030 08:00 can mean two dates; set fields.time_format"
    assert await follower.poll() == [1, refusal]


@pytest.mark.parametrize(
    ("data", "problem", "options"),
    [
        ("x,n °C\n0,1\n".encode("cp1252"), "has another encoding; set encoding", {"encoding": "cp1252"}),
        ("x|n °C\n0|1\n".encode(), "its header 'x|n °C' lacks 'n °C'", {"delimiter": "|"}),
        (
            "7,8\nx,n °C\n0,1\n".encode(),
            "a line above its header 'x,n °C' looks like a row",
            {"skip_lines": 1},
        ),
    ],
)
async def test_a_file_with_an_unusable_header_stays_unread(follower, data, problem, options):
    append(follower.folder / "a.csv", data)
    fields = {"value": "item['n °C']"}
    await follower.open(format="csv", fields=fields)
    assert await follower.poll() == []
    assert problem in problems(follower)
    await follower.open(format="csv", fields=fields, **options)
    assert await follower.poll() == [1]
    assert not problems(follower)


async def test_a_missing_optional_column_is_reported_with_the_header(follower):
    append(follower.folder / "a.csv", "Litres,Temp\n1,2\n")
    fields = {"value": {"litres": "litres", "celsius": "celsius"}}
    await follower.open({"litres": "int", "celsius": "float?"}, format="csv", fields=fields)
    assert [record["litres"] for record in await follower.poll()] == [1]
    assert problems(follower) == "a.csv: its header 'Litres,Temp' lacks 'celsius'"


async def test_a_file_without_a_required_field_is_read_once_its_header_is_corrected(follower):
    path = follower.folder / "a.csv"
    path.write_text("litres,Energie\n1,2\n")
    await follower.open({"litres": "int", "kwh": "int"}, format="csv")
    assert await follower.poll() == []
    assert "its header 'litres,Energie' lacks 'kwh'" in problems(follower)
    path.write_text("litres,kWh\n1,2\n")
    assert await follower.settle() == [{"litres": 1, "kwh": 2}]
    assert not problems(follower)
    assert follower.gaps == []


async def test_a_name_in_another_encoding_does_not_matter_if_it_is_not_read(follower):
    append(follower.folder / "a.csv", "Temp °C,litres\n1,2\n".encode("cp1252"))
    await follower.open(format="csv", fields={"value": "litres"})
    assert await follower.poll() == [2]


def test_a_tag_list_is_read_as_a_german_spreadsheet_saves_it(tmp_path):
    text = "Line 7;;\r\nKey;Holding;Type;Order;Scale;Writable;Remarks\r\n"
    text += "Kühler ;0x0010;INT32;cdab;0,125;WAHR;new\r\n;;;;;;"
    (tmp_path / "tags.csv").write_text(text, "utf-8-sig")
    clean = {
        "key": "Kühler",
        "holding": 16,
        "type": "int32",
        "order": "CDAB",
        "scale": 0.125,
        "writable": True,
    }
    assert read_tags(tmp_path / "tags.csv") == read_tags([clean])


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"name,holding\na,1\n", "its header 'name,holding' lacks 'key'"),
        (b"key,holding,type\n\na,1,word\n", "line 3 of .* with type = 'word'"),
        (b"key,holding,type\nK\xfchler,1,int16\n", "line 2 of .* not UTF-8 text"),
        (b"key,holding,type,Scale factor\na,1,int16,0.1\n", "unknown column 'Scale factor'; name it `scale`"),
        (b"key,holding,type,ofset\na,1,int16,-40\n", "unknown column 'ofset'"),
    ],
)
def test_a_wrong_tag_list_is_refused_with_the_cause(tmp_path, data, error):
    (tmp_path / "tags.csv").write_bytes(data)
    with pytest.raises(ConfigError, match=error):
        read_tags(tmp_path / "tags.csv")


def test_a_scaled_value_has_the_digits_of_its_scale():
    for scale, offset, exponent in [
        ("0.1", "0", 0),
        ("0.01", "-273.15", 0),
        ("1", "0", -1),
        ("2.5", "0.1", 2),
    ]:
        scaled = scaler(float(scale), float(offset), exponent)
        for raw in (*range(-2000, 2000, 7), 623, 1.5):
            assert scaled(raw) == float(
                Fraction(raw) * Fraction(10) ** exponent * Fraction(scale) + Fraction(offset)
            )
    assert math.isnan(scaler(0.1, 0.0)(math.nan))
    tag = read_tags([{"key": "a", "holding": 0, "type": "int16", "scale": 0.1}])["a"]
    assert tag.converter(0)(623, [623]) == 62.3
