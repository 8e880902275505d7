"""The input source, on events in the kernel's format that a named pipe delivers.

No test has a device of the kernel, so opening and grabbing one are not covered.
"""

import contextlib
import os
import struct
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest

if sys.platform != "linux":
    pytest.skip("input devices are those of Linux", allow_module_level=True)

from evdev import ecodes
from evdev.eventio import EventIO

from connectors.tests.support.direct import declared, opened, read_until
from meshfold.connectors import Source
from meshfold.connectors.conformance import SourceConformance
from meshfold_connectors.input_device import InputDevice

pytestmark = pytest.mark.slow

#: `struct input_event`
EVENT = struct.Struct("llHHi")


class _Pipe(EventIO):
    def __init__(self, path: str) -> None:
        self.fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)

    def grab(self) -> None:
        pass

    def active_keys(self) -> list[int]:
        return []

    def close(self) -> None:
        os.close(self.fd)


class PipedInput(InputDevice):
    def _open_device(self) -> Any:
        return _Pipe(self._path)


class Scanner:
    def __init__(self, folder: Path) -> None:
        self.path = str(folder / "event0")
        self._pipe: int | None = None

    async def start(self) -> None:
        os.mkfifo(self.path)
        self._pipe = os.open(self.path, os.O_RDWR | os.O_NONBLOCK)

    def kill(self) -> None:
        if self._pipe is not None:
            Path(self.path).unlink()
            os.close(self._pipe)
        self._pipe = None

    def pause(self) -> None:
        pass

    def resume(self) -> None:
        pass

    def write(self, *events: tuple[int, int, int], at_s: int | None = None) -> None:
        assert self._pipe is not None
        seconds = int(time.time()) if at_s is None else at_s
        with contextlib.suppress(BlockingIOError):
            for event in events:
                os.write(self._pipe, EVENT.pack(seconds, 0, *event) + EVENT.pack(seconds, 0, 0, 0, 0))

    def type(self, chords: str, at_s: int | None = None) -> None:
        """Press the keys of each chord in turn, such as `LEFTSHIFT+A`. A key after `>` is only tapped."""
        at_s = int(time.time()) if at_s is None else at_s
        for chord in chords.split():
            held, *tapped = chord.split(">")
            codes = [ecodes.ecodes[f"KEY_{name}"] for name in held.split("+")]
            taps = [(ecodes.ecodes[f"KEY_{name}"], value) for name in tapped for value in (1, 0)]
            steps = [*((code, 1) for code in codes), *taps, *((code, 0) for code in reversed(codes))]
            self.write(*((ecodes.EV_KEY, *step) for step in steps), at_s=at_s)

    def connector(self) -> Callable[[], Source]:
        return partial(PipedInput, self.path, lines=True, key="scanner")

    async def send(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self.type(f"{' '.join(str(number))} ENTER")

    async def send_bad(self) -> None:
        self.type("X ENTER")


@pytest.fixture
def peer(tmp_path: Path) -> Iterator[Scanner]:
    scanner = Scanner(tmp_path)
    yield scanner
    scanner.kill()


@pytest.mark.peers
class TestSource(SourceConformance):
    pass


@pytest.mark.covers("R75")
async def test_buttons_and_axes_have_the_names_and_the_time_of_the_kernel(peer: Scanner) -> None:
    await peer.start()
    source = PipedInput(peer.path)
    async with opened(source, declared("int")):
        south = (ecodes.EV_KEY, ecodes.BTN_SOUTH)
        scan_code = (ecodes.EV_MSC, ecodes.MSC_SCAN, 7)
        peer.write(
            scan_code, (*south, 1), (*south, 2), (*south, 0), (ecodes.EV_ABS, ecodes.ABS_X, -300), at_s=5
        )
        items = await read_until(source, lambda items: len(items) >= 3)
    assert [(item.key, item.value) for item in items] == [("BTN_SOUTH", 1), ("BTN_SOUTH", 0), ("ABS_X", -300)]
    assert {item.time for item in items} == {5 * 10**9}


@pytest.mark.parametrize(
    ("chords", "options", "expected"),
    [
        ("0 0 LEFTSHIFT+A B RIGHTSHIFT+3 KPENTER ENTER", {}, "00Ab#"),
        ("CAPSLOCK A 1 LEFTSHIFT+B CAPSLOCK C ENTER", {}, "A1bc"),
        ("1 LEFTCTRL+RIGHTBRACE 2 TAB ENTER", {}, "1\x1d2\t"),
        ("LEFTALT>KP0>KP2>KP2>KP8 LEFTALT>KP0>KP2>KP9 ENTER", {}, "ä\x1d"),
        ("Y RIGHTALT+Q TAB", {"end": "tab", "keymap": {"KEY_Y": "zZ", "KEY_Q": "qQ@"}}, "z@"),
        ("1 2", {"end": "pause"}, "12"),
        ("1 F8 2 ENTER", {}, "refused: the keymap has no character for KEY_F8"),
        ("1 2", {}, 'refused: it has no end; if the scanner sends none, set end = "pause"'),
    ],
)
async def test_keys_become_lines(peer: Scanner, chords: str, options: Any, expected: str) -> None:
    await peer.start()
    source = PipedInput(peer.path, lines=True, **options)
    async with opened(source, declared("str")):
        peer.type(chords, at_s=5)
        # The kernel's time shows a pause, however late the node reads.
        peer.type("9", at_s=6)
        item, *_ = await read_until(source, len)
    assert (item.value or f"{item.quality}: {item.reason}") == expected


async def test_a_line_that_may_lack_keys_is_refused(peer: Scanner) -> None:
    await peer.start()
    peer.type("3 4 ENTER", at_s=5)
    source = PipedInput(peer.path, lines=True)
    async with opened(source, declared("str")):
        items = await read_until(source, len)
        peer.type("5", at_s=6)
        peer.write((ecodes.EV_SYN, ecodes.SYN_DROPPED, 0), at_s=6)
        peer.type("6 ENTER 7 ENTER", at_s=6)
        readings = await source.read()
    assert [(item.quality, item.raw) for item in (*items, *readings.items)] == [
        ("refused", b"34"),
        ("refused", b"56"),
        ("good", b"7"),
    ]
    assert "kernel has dropped" in readings.missing


async def test_a_key_that_was_released_during_an_overflow_goes_up(peer: Scanner) -> None:
    await peer.start()
    async with opened(source := PipedInput(peer.path)):
        peer.write((ecodes.EV_KEY, ecodes.KEY_A, 1), (ecodes.EV_SYN, ecodes.SYN_DROPPED, 0))
        items = await read_until(source, lambda items: len(items) == 2)
    assert [(item.key, item.value) for item in items] == [("KEY_A", 1), ("KEY_A", 0)]
