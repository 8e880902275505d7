"""A source that reads a Linux input device, built on python-evdev."""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Any, ClassVar, Final, Literal

import evdev
from evdev import ecodes

from meshfold_connectors.decoder import MessageDecoder
from meshfold_connectors.endpoint import Reach
from meshfold_connectors.input_lines import Line, LineAssembler
from meshfold_connectors.reading_buffer import ReadingBuffer
from meshfold_core.errors import ConfigError
from meshfold_core.ports.connectors import Reading, Readings, Setup

__all__ = ("InputDevice",)

#: A line that begins within this many seconds after the device was opened may have lost its beginning.
QUIET_S: Final = 0.1
#: A scanner types much faster, so a pause of this many seconds ends a line.
PAUSE_S: Final = 0.5
_REPEAT: Final = 2
_TYPES: Final = (ecodes.EV_KEY, ecodes.EV_ABS, ecodes.EV_REL, ecodes.EV_SW)
#: Names that the kernel also gives to the code of a particular button or key.
_ALIASES: Final = frozenset(
    ("BTN_A", "BTN_B", "BTN_X", "BTN_Y", "BTN_MISC", "BTN_MOUSE", "BTN_JOYSTICK", "BTN_GAMEPAD", "BTN_DIGI")
) | {"BTN_WHEEL", "BTN_TRIGGER_HAPPY", "KEY_MIN_INTERESTING"}


class InputDevice:
    """A source that reads the keys, buttons and axes of a Linux input device, or the lines of a scanner.

    Each change is a reading with the kernel's timestamp. Its key is the kernel's name for the code, such as
    `KEY_A`, `BTN_SOUTH` or `ABS_X`. The value of a key or a button is 1 when it goes down and 0 when it goes
    up, and that of an axis is the device's own number. Automatic repeats are ignored.

    With `lines`, each line that the device types is one message instead. A line gets the quality `refused` if
    it may be incomplete, or has a key without a character. Ctrl gives control characters, such as the
    separator of GS1 codes, and Alt with the keypad gives the character with that number.

    A device cannot replay, so any time without it, and an overflow of the kernel's buffer, is a gap. After an
    overflow, it reads which keys and axes have changed.

    Requires the `input` extra, and permission to read the device, which the group `input` usually has.

    >>> from meshfold.connectors import InputDevice
    >>> InputDevice("/dev/input/by-id/usb-scanner-event-kbd", lines=True, key="gate-1").reaches
    [Reach(effect='devices', target='/dev/input/by-id/usb-scanner-event-kbd')]

    :param device: the path of an event device. A path under `/dev/input/by-id` stays the same when the device
        is plugged in again
    :param lines: read lines instead of keys
    :param end: what ends a line: the key Enter, the key Tab, or a pause of half a second
    :param keymap: for a scanner without the US layout, the characters of the keys that differ: without a
        modifier, with Shift, and optionally with AltGr. An example is `{"KEY_Y": "zZ", "KEY_Q": "qQ@"}`
    :param key: the key of every line
    :param fields: expressions that select the readings of a message. See `docs/reference/messages.md`.
        `message_key` is the name of the code
    :param grab: keep the input from all other programs, so that a scan is not typed into a terminal. A probe
        never does that
    :raises ConfigError: if an argument is invalid
    """

    connection_settings = ("device", "grab")
    example_connection: ClassVar[Mapping[str, object]] = {"device": "/dev/NAME"}
    replays = False

    def __init__(
        self,
        device: str,
        *,
        lines: bool = False,
        end: Literal["enter", "tab", "pause"] = "enter",
        keymap: Mapping[str, str] | None = None,
        key: str | None = None,
        fields: Mapping[str, Any] | None = None,
        grab: bool = True,
    ) -> None:
        self.reaches = [Reach("devices", device)]
        if end not in ("enter", "tab", "pause") or (not lines and (end != "enter" or keymap or key)):
            raise ConfigError("end is not valid, or end, keymap or key is set without lines", item="lines")
        for name, characters in (keymap or {}).items():
            if name not in ecodes.ecodes or len(characters) not in (2, 3):
                what = f"the keymap needs the name of a key, and two or three characters: {name:.40}"
                raise ConfigError(what, item="keymap")
        self._path = device
        self._end = end if lines else None
        self._keymap = keymap or {}
        self._key = key
        self._decoder = MessageDecoder(fields)
        self.stamps_readings = not self._decoder.has_time
        self._grabs = grab
        self._device: Any = None
        self._timer: asyncio.TimerHandle | None = None

    def _open_device(self) -> Any:
        return evdev.InputDevice(self._path)

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._decoder.bind(setup)
        self._buffer = ReadingBuffer()
        self._lines = None if self._end is None else LineAssembler(self._end, self._keymap)
        self._device = self._open_device()
        if self._grabs and not setup.is_probe:
            self._device.grab()
        self._time_ns = 0
        #: the last value of each key and absolute axis, by its type and code
        self._states: dict[tuple[int, int], int] = {}
        #: whether events are ignored until the next report
        self._is_resyncing = False
        self._is_starting = True
        asyncio.get_running_loop().add_reader(self._device.fileno(), self._receive)
        await asyncio.sleep(QUIET_S)
        self._is_starting = False

    def _receive(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            events = list(self._device.read())
            if not events:
                raise ConnectionError(f"{self._path} is gone")
        except BlockingIOError:
            return
        except OSError as error:
            loop.remove_reader(self._device.fileno())
            if self._lines is not None:
                self._lines.damage("the device was lost")
                self._take(self._lines.pause())
            return self._buffer.fail(error)
        for event in events:
            self._handle(event)
        if self._lines is not None:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = loop.call_later(PAUSE_S, self._on_pause, self._lines)

    def _on_pause(self, lines: LineAssembler) -> None:
        # If the event loop was busy, the rest of the line may be waiting.
        timer = self._timer
        self._receive()
        if self._timer is timer:
            self._take(lines.pause())

    def _handle(self, event: Any) -> None:
        lines = self._lines
        if event.type == ecodes.EV_SYN:
            self._synchronize(event)
        is_repeat = event.type == ecodes.EV_KEY and event.value == _REPEAT
        if self._is_resyncing or is_repeat or event.type not in _TYPES:
            return
        time_ns = _time_ns(event)
        if lines is None:
            self._put(event.type, event.code, event.value, time_ns)
        elif event.type == ecodes.EV_KEY:
            if lines.is_pending and time_ns - self._time_ns > PAUSE_S * 1e9:
                self._take(lines.pause())
            self._time_ns = time_ns
            self._take(lines.press(_name_of(event.type, event.code), is_down=bool(event.value)))
            if self._is_starting and lines.is_pending:
                lines.damage("it was already being typed when the device was opened")

    def _synchronize(self, event: Any) -> None:
        """After an overflow, the kernel demands to skip events until a report, and to query the state."""
        if event.code == ecodes.SYN_DROPPED:
            self._is_resyncing = True
            self._buffer.record_gap("the kernel has dropped events, because the node did not keep up")
            if self._lines is not None:
                self._lines.damage("the kernel has dropped some of its keys")
        elif event.code == ecodes.SYN_REPORT and self._is_resyncing:
            self._is_resyncing = False
            # If the device is gone, the next read shows that.
            with contextlib.suppress(OSError):
                for (kind, code), before in list(self._states.items()):
                    is_key = kind == ecodes.EV_KEY
                    value = (
                        int(code in self._device.active_keys())
                        if is_key
                        else self._device.absinfo(code).value
                    )
                    if value != before:
                        self._put(kind, code, value, _time_ns(event))

    def _put(self, kind: int, code: int, value: int, time_ns: int) -> None:
        if kind == ecodes.EV_KEY and self._states.get((kind, code)) == value:
            # The query after an overflow has overtaken this event.
            return
        if kind in (ecodes.EV_KEY, ecodes.EV_ABS):
            self._states[kind, code] = value
        for reading in self._decoder.decode(b"%d" % value, self._path, _name_of(kind, code), time_ns):
            self._buffer.put(reading)

    def _take(self, line: Line | None) -> None:
        if line is None:
            return
        raw = line.text.encode()
        readings = [Reading(key=self._key, quality="refused", reason=line.damage, raw=raw)]
        for reading in (
            readings if line.damage else self._decoder.decode(raw, self._path, self._key, self._time_ns)
        ):
            self._buffer.put(reading)

    @property
    def holds_readings(self) -> bool:
        """See `StampsReadings`."""
        return self._buffer.has_readings or (self._lines is not None and self._lines.is_pending)

    async def collect(self, seconds: float) -> None:
        """See `CollectsReadings.collect`."""
        await self._buffer.collect(seconds)

    async def read(self) -> Readings:
        """See `Source.read`."""
        return await self._buffer.take()

    async def ack(self) -> None:
        """Do nothing: a device keeps no readings."""

    async def close(self) -> None:
        """See `Source.close`."""
        if self._timer is not None:
            self._timer.cancel()
        if self._device is not None:
            device, self._device = self._device, None
            asyncio.get_running_loop().remove_reader(device.fileno())
            device.close()


def _time_ns(event: Any) -> int:
    return int(event.sec * 1_000_000_000 + event.usec * 1000)


def _name_of(kind: int, code: int) -> str:
    names = ecodes.bytype[kind].get(code, f"{ecodes.EV[kind]}_{code}")
    return (
        names if isinstance(names, str) else next((name for name in names if name not in _ALIASES), names[0])
    )
