"""Serial lines on a pseudo-terminal, and CAN on the virtual bus of python-can and through a
serial adapter.
"""

import gc
import os
import pty
import termios
import tty
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import can
import pytest
from can.interfaces.virtual import VirtualBus

from connectors.tests.support.direct import declared, opened, read_until
from meshfold.connectors import CanBus, SerialLines, Source
from meshfold.connectors.conformance import SourceConformance

pytestmark = pytest.mark.slow

DBC = """VERSION ""
BU_: press
BO_ 256 Press: 4 press
 SG_ load : 0|16@1+ (1,0) [0|60000] "kN" gateway
BO_ 257 Oil: 2 press
 SG_ celsius : 7|16@0- (0.1,-40) [-40|200] "C" gateway
"""


class Scale:
    """A device that can be unplugged."""

    def __init__(self, folder: Path) -> None:
        self.device = folder / "scale"
        self._ends: tuple[int, ...] = ()

    async def start(self) -> None:
        self._ends = pty.openpty()
        tty.setraw(self._ends[1])
        self.device.symlink_to(os.ttyname(self._ends[1]))

    def kill(self) -> None:
        self.device.unlink(missing_ok=True)
        for end in self._ends:
            os.close(end)
        self._ends = ()

    def write(self, data: bytes) -> None:
        os.write(self._ends[0], data)

    def input_flags(self) -> int:
        return int(termios.tcgetattr(self._ends[1])[tty.IFLAG])

    def pause(self) -> None:
        """It stops in the middle of a line."""
        self.write(b"0.")

    def resume(self) -> None:
        self.write(b"0\r\n")

    def connector(self) -> Callable[[], Source]:
        return partial(SerialLines, str(self.device), baud=9600, key="scale")

    async def send(self, numbers: Sequence[int]) -> None:
        self.write(b"".join(b"%d\r\n" % number for number in numbers))

    async def send_bad(self) -> None:
        self.write(b"\xff\x00 ERR\n")


@pytest.fixture
def scale(tmp_path: Path) -> Iterator[Scale]:
    made = Scale(tmp_path)
    yield made
    made.kill()


@pytest.mark.peers
class TestSerialLines(SourceConformance):
    @pytest.fixture
    def peer(self, scale: Scale) -> Scale:
        return scale


async def test_a_line_that_was_under_way_or_is_too_long_is_refused(
    scale: Scale, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send_the_rest(seconds: float) -> None:
        scale.write(b"1.5\n22.5\n")
        items.extend(await read_until(source, lambda items: len(items) == 2))

    items: list[Any] = []
    await scale.start()
    source = scale.connector()()
    monkeypatch.setattr("meshfold_connectors.serial_lines.asyncio.sleep", send_the_rest)
    monkeypatch.setattr("meshfold_connectors.serial_lines.LINE_BYTES_MAX", 16)
    async with opened(source):
        scale.write(b"1" * 40 + b"\n23.5\n")
        items += await read_until(source, lambda items: items and items[-1].value == 23.5)
    assert [item.value for item in items if item.quality == "good"] == [22.5, 23.5]
    assert (items[0].raw, items[0].quality) == (b"1.5", "refused")


async def test_a_line_with_a_wrong_parity_is_refused(scale: Scale) -> None:
    """A pseudo-terminal has no parity errors. So this sends the zero byte by which POSIX reports one."""
    await scale.start()
    source = SerialLines(str(scale.device), baud=9600, parity="E")
    async with opened(source):
        checks = scale.input_flags() & (termios.INPCK | termios.IGNPAR | termios.PARMRK)
        assert checks == termios.INPCK
        scale.write(b"2\x00.5\n22.5\n")
        damaged, intact = await read_until(source, lambda items: len(items) == 2)
    assert (damaged.quality, damaged.reason) == ("refused", "one of its bytes has a wrong parity")
    assert intact.value == 22.5


async def test_a_line_with_a_framing_error_is_refused(scale: Scale) -> None:
    await scale.start()
    async with opened(source := SerialLines(str(scale.device), baud=9600), declared("bytes")):
        assert scale.input_flags() & termios.INPCK
        scale.write(b"\xff\x00\n")
        (intact,) = await read_until(source, len)
        # A pseudo-terminal has no such errors, so this is what the driver would pass.
        source._take(b"2\xff\x007.5")
        (damaged,) = await read_until(source, len)
    assert (intact.value, damaged.quality) == (b"\xff\x00", "refused")


class Wire:
    """The virtual bus. While it is down, opening it and reading from it fail as they do with SocketCAN."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self._dbc = folder / "press.dbc"
        self._dbc.write_text(DBC)
        self._is_up = False
        for name in ("__init__", "_recv_internal"):
            patch.setattr(VirtualBus, name, self._failing(getattr(VirtualBus, name)))

    def _failing(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            if not self._is_up:
                raise can.CanOperationError("Network is down")
            return method(*arguments, **options)

        return call

    async def start(self) -> None:
        self._is_up = True

    def kill(self) -> None:
        self._is_up = False

    def put(self, **frame: Any) -> None:
        with can.Bus("line", interface="virtual") as bus:
            bus.send(can.Message(is_extended_id=False, **frame))

    def pause(self) -> None:
        """A bus that is disturbed has error frames."""
        self.put(is_error_frame=True)

    def resume(self) -> None:
        """The next frame gets through."""

    def connector(self) -> Callable[[], Source]:
        return partial(CanBus, "line", interface="virtual", dbc=self._dbc)

    async def send(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self.put(arbitration_id=256, data=number.to_bytes(4, "little"))

    async def send_bad(self) -> None:
        self.put(arbitration_id=256, data=b"\1")


@pytest.fixture
def wire(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Wire:
    return Wire(tmp_path, monkeypatch)


@pytest.mark.peers
class TestCanBus(SourceConformance):
    @pytest.fixture
    def peer(self, wire: Wire) -> Wire:
        return wire

    #: The virtual bus reaches no other process. `TestCanAdapter` has this test.
    test_the_node_is_killed: Any = None


class Adapter(Scale):
    """A CAN adapter on a serial port, which speaks SLCAN."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._dbc = folder / "press.dbc"
        self._dbc.write_text(DBC)

    def pause(self) -> None:
        """It stops in the middle of a frame."""
        self.write(b"t1004")

    def resume(self) -> None:
        self.write(b"00000000\r")

    def connector(self) -> Callable[[], Source]:
        return partial(CanBus, str(self.device), interface="slcan", bitrate=500_000, dbc=self._dbc)

    async def send(self, numbers: Sequence[int]) -> None:
        self.write(b"".join(b"t1004%b\r" % number.to_bytes(4, "little").hex().encode() for number in numbers))

    async def send_bad(self) -> None:
        self.write(b"t100101\r")


@pytest.mark.peers
@pytest.mark.filterwarnings("ignore:.*BusABC.__del__:pytest.PytestUnraisableExceptionWarning")
class TestCanAdapter(SourceConformance):
    @pytest.fixture
    def peer(self, tmp_path: Path) -> Iterator[Adapter]:
        yield Adapter(tmp_path)
        # If the adapter is unplugged while python-can opens it, the finalizer of the unfinished bus raises.
        # That must not hit a later test.
        gc.collect()


async def test_a_bus_with_only_error_frames_is_a_gap(wire: Wire) -> None:
    await wire.start()
    async with opened(source := wire.connector()()):
        wire.pause()
        assert (await source.read()).missing == "the bus has reported an error"


async def test_signals_are_scaled_and_an_error_frame_is_a_gap_that_ends_nothing(wire: Wire) -> None:
    await wire.start()
    async with opened(source := wire.connector()()):
        wire.pause()
        wire.put(arbitration_id=999, data=b"")
        wire.put(arbitration_id=257, data=(615).to_bytes(2))
        readings = await source.read()
        assert [(item.key, item.value) for item in readings.items] == [("Oil.celsius", 21.5)]
        assert readings.missing == "the bus has reported an error"
        wire.put(arbitration_id=256, data=b"\xff" * 4)
        assert [item.quality for item in (await source.read()).items] == ["bad"]
