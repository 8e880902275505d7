"""CAN against a simulated J1939 vehicle, whose DBC file has a switch for each quirk of real files."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import can
import pytest

from connectors.tests.support.direct import outcomes, read_until
from meshfold.connectors import CanBus, Setup
from meshfold.core.errors import ConfigError
from meshfold_connectors.conformance.harness import NUMBERS, until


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
