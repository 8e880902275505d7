"""CAN against a simulated J1939 vehicle, whose DBC file has a switch for each quirk of real files."""

from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Any

import can
import cantools
import pytest

from connectors.tests.support.direct import outcomes, read_until
from meshfold.connectors import CanBus, Setup
from meshfold.core.errors import ConfigError
from meshfold_connectors.can_signals import SignalDatabase
from meshfold_connectors.conformance.harness import NUMBERS, until

pytestmark = pytest.mark.slow


@dataclass
class Vehicle:
    declares_j1939: bool = True
    overlapping_signals: bool = False
    oversized_signal: bool = False
    unterminated_comment: bool = False
    byte_order_mark: bool = False
    malformed_signal: bool = False

    def source(self, folder: Path, **options: Any) -> CanBus:
        signal = ' SG_ {} : {}@1+ (0.125,0) [0|0] "" Vector__XXX\n'.format
        parts = [
            "\ufeff" * self.byte_order_mark + 'VERSION ""\nBU_:\n',
            f"BO_ {0x8CF004FE} Engine: 2 Vector__XXX\n{signal('Speed', '0|16')}",
            f"BO_ {0x8C00FEFE} Request: 2 Vector__XXX\n{signal('Speed', '0|16')}",
            f"BO_ {0x98FF0121} Vendor: 2 Vector__XXX\n{signal('Code', '0|16')}",
            signal("Hot", "0|1") * self.overlapping_signals,
            signal("Far", "16|16") * self.oversized_signal,
            signal("Odd", "x") * self.malformed_signal,
            'CM_ "two\nlines"\n' * self.unterminated_comment,
            'BA_DEF_ "ProtocolType" STRING ;\nBA_ "ProtocolType" "J1939";\n' * self.declares_j1939,
        ]
        (folder / "truck.dbc").write_text("".join(parts))
        return CanBus("truck", interface="virtual", dbc=folder / "truck.dbc", **options)

    def send(self, frame_id: int, raw: int) -> None:
        with can.Bus("truck", interface="virtual") as bus:
            bus.send(can.Message(arbitration_id=frame_id, data=raw.to_bytes(2, "little")))


@pytest.mark.parametrize(
    "vehicle",
    [
        Vehicle(overlapping_signals=True, oversized_signal=True),
        Vehicle(unterminated_comment=True, byte_order_mark=True),
        Vehicle(declares_j1939=False),
    ],
)
async def test_j1939_is_matched_by_parameter_group_and_unknown_frames_are_counted(
    vehicle: Vehicle, tmp_path: Path
) -> None:
    source = vehicle.source(tmp_path, j1939=None if vehicle.declares_j1939 else True)
    await source.open(setup := Setup("truck", "truck", NUMBERS))
    try:
        vehicle.send(0x18FF0122, 1)
        await until(setup.problems.open)
        assert "0x18ff0122" in setup.problems.lines()[0]
        for frame_id, raw in ((0x0CF004FE, 8), (0x18F00400, 16), (0x0CF00401, 0xFFFF), (0x0C000003, 24)):
            vehicle.send(frame_id, raw)
        values = outcomes(await read_until(source, lambda items: len(items) == 4))
    finally:
        await source.close()
    assert "not available" in values.pop("Engine.Speed@1")
    assert values == {"Engine.Speed": 1, "Engine.Speed@0": 2, "Request.Speed@3": 3}
    assert (setup.counters["unknown_frames"], setup.problems.open()) == (1, [])


def test_a_rejected_file_has_the_reason_of_the_library(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"line 9.*Odd"):
        Vehicle(malformed_signal=True).source(tmp_path)


def dbc(*signals: str, footer: str = "") -> str:
    lines = "".join(f' SG_ {signal} (1,0) [0|0] "" X\n' for signal in signals)
    return f'VERSION ""\nBU_:\nBO_ 1 M: 8 X\n{lines}{footer}\n'


def decoded(folder: Path, text: str, data: bytes) -> dict[str | None, Any]:
    (folder / "one.dbc").write_text(text)
    database = SignalDatabase(folder / "one.dbc", None, j1939=None)
    return outcomes(database.decode(1, data, 0, is_extended=False) or [])


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"\7\1\2\x09", {"M.always": 7, "M.mode": 1, "M.page": 2, "M.speed": 9}),
        (b"\7\5\2\x09\0\0\0\0", {"M.always": 7, "M.mode": 5}),
        (b"\7\1", {"M.always": 7, "M.mode": 1, "M.page": "bad: the frame has only 2 bytes"}),
        (b"", {"M": "refused: the frame has only 0 bytes"}),
    ],
)
def test_short_frames_and_unknown_multiplexer_values(data: bytes, expected: Any, tmp_path: Path) -> None:
    signals = "always : 0|8@1+", "mode M : 8|8@1+", "page m1M : 16|8@1+", "speed m2 : 24|8@1+"
    text = dbc(*signals, footer="SG_MUL_VAL_ 1 page mode 1-1;\nSG_MUL_VAL_ 1 speed page 2-3;")
    assert decoded(tmp_path, text, data) == expected


def test_overlapping_signals_have_the_values_that_cantools_gives_each_alone(tmp_path: Path) -> None:
    data = bytes.fromhex("c1a7f03b9d5e82c4")
    bits = ("0|1", "3|12", "7|16", "13|5", "23|32")
    layouts = [
        "7|32@0-",
        "0|64@1-",
        *(f"{span}@{kind}" for span in bits for kind in ("0+", "0-", "1+", "1-")),
    ]
    signals = [f"s{index} : {layout}" for index, layout in enumerate(layouts)]
    floats = ["SIG_VALTYPE_ 1 s0 : 1;", "SIG_VALTYPE_ 1 s1 : 2;"]
    expected: dict[str, Any] = {}
    for signal, footer in zip_longest(signals, floats, fillvalue=""):
        alone: Any = cantools.database.load_string(dbc(signal, footer=footer), "dbc")
        expected |= {f"M.{name}": value for name, value in alone.decode_message(1, data).items()}
    assert decoded(tmp_path, dbc(*signals, footer="\n".join(floats)), data) == expected


def test_a_multiplexed_signal_without_a_multiplexer_has_bad_quality(tmp_path: Path) -> None:
    assert decoded(tmp_path, dbc("speed m1 : 0|8@1+"), bytes(8))["M.speed"].startswith("bad: the DBC")
