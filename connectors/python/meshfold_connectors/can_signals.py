"""Loads a DBC file, and decodes CAN frames with it. This module does no I/O on a bus."""

import contextlib
import math
import re
import struct
from collections.abc import Iterator, Sequence
from typing import Any, Final

import cantools
from cantools.errors import Error

from meshfold_connectors.allowed_path import AllowedPath, PathSetting
from meshfold_connectors.scaling import scaler
from meshfold_core.errors import ConfigError
from meshfold_core.ports.connectors import Reading
from meshfold_core.text import NotText, decode_text

__all__ = ("SignalDatabase",)

#: Comments, attributes and value tables, up to the next statement. They do not affect the layout of a frame.
_ANNOTATIONS: Final = re.compile(r"^(?:CM|BA|VAL)_\w* .*\n(?:(?![ \t]*[A-Z_]+_\b).*\n)*", re.MULTILINE)
_DECLARES_J1939: Final = re.compile(r'^BA_(?:DEF_DEF_)?\s+"ProtocolType"\s+"J1939"', re.MULTILINE)
_MESSAGE: Final = re.compile(r"\bBO_\s+\d+\s+(\w+).*((?:\s+SG_\s.*)*)")
_MULTIPLEXED: Final = re.compile(r"SG_\s+(\w+)\s+m\d")
_NO_VALUE: Final = re.compile(r"not.?available|error(.?indicator)?", re.IGNORECASE)
_WITHOUT_PRIORITY: Final = 0x3FF_FFFF
#: From this PDU format on, the next byte belongs to the parameter group. Below, it is the destination.
_BROADCAST_FORMAT: Final = 240
#: J1939 reserves the values whose most significant byte is greater.
_VALID_BYTE_MAX: Final = 0xFA
_FLOATS: Final = {16: ">e", 32: ">f", 64: ">d"}


class SignalDatabase:
    """The messages of a DBC file. See `CanBus` for the parameters and errors."""

    def __init__(self, dbc: PathSetting, names: Sequence[str] | None, *, j1939: bool | None) -> None:
        try:
            # Only comments and units, which are not used, can be outside of ASCII. Latin-1 accepts all bytes.
            text = re.sub(r"\r\n?", "\n", decode_text(AllowedPath.of(dbc).read(), "latin-1"))
            messages = _load(text).messages
        except (OSError, NotText, Error) as error:
            reason = getattr(error, "strerror", None) or str(error)
            raise ConfigError(f"cannot read {dbc}: {reason:.300}", item="dbc") from None
        known = {message.name for message in messages}
        for name in names or ():
            if name not in known:
                raise ConfigError(f"{dbc} has no message {name!r:.80}", item="messages")
        self._chosen = set(names or known)
        self.keys = tuple(
            f"{message.name}.{signal.name}"
            for message in messages
            if message.name in self._chosen
            for signal in message.signals
        )
        # cantools treats a multiplexed signal as always present if its multiplexer is missing or ambiguous.
        self._multiplexed = {
            (name, signal) for name, lines in _MESSAGE.findall(text) for signal in _MULTIPLEXED.findall(lines)
        }
        self._by_id = {(message.frame_id, message.is_extended_frame): message for message in messages}
        self._by_group: dict[int, list[Any]] = {}
        is_declared = bool(_DECLARES_J1939.search(text))
        for message in messages:
            if message.is_extended_frame and (
                is_declared or message.protocol == "j1939" if j1939 is None else j1939
            ):
                self._by_group.setdefault(_group(message.frame_id), []).append(message)

    def decode(self, frame_id: int, data: bytes, time_ns: int, *, is_extended: bool) -> list[Reading] | None:
        """Return the readings of a frame, or None if the file does not define it."""
        group = self._by_group.get(_group(frame_id)) if is_extended else None
        message = self._by_id.get((frame_id, is_extended)) or _in_group(group or [], frame_id)
        if message is None or message.name not in self._chosen:
            return None if message is None else []
        suffix = "" if _sender(frame_id) == _sender(message.frame_id) else f"@{_sender(frame_id)}"
        raw_values = list(_raw_values(message.signals, data))
        too_short = f"the frame has only {len(data)} bytes"
        if raw_values and all(raw is None for _, raw in raw_values):
            return [Reading(key=message.name + suffix, quality="refused", reason=too_short, raw=data)]
        readings: list[Reading] = []
        for signal, raw in raw_values:
            key = f"{message.name}.{signal.name}{suffix}"
            if reason := too_short if raw is None else self._definition_error(message, signal):
                readings.append(Reading(None, key, time_ns, quality="bad", reason=reason))
                continue
            value = signal.raw_to_scaled(raw, decode_choices=False)
            if raw is not None and isinstance(value, float):
                value = scaler(signal.scale, signal.offset)(raw)
            reading = Reading(value, key, time_ns, raw=data)
            if group and _is_reserved(signal, raw):
                reading.quality = "bad"
                reading.reason = f'{raw:#x} means "error" or "not available" in J1939'
            elif not _is_in_range(signal, value):
                reading.quality = "bad"
                reading.reason = f"{value} is outside its range"
            readings.append(reading)
        return readings

    def _definition_error(self, message: Any, signal: Any) -> str:
        if signal.multiplexer_signal is None and (message.name, signal.name) in self._multiplexed:
            return "the DBC file does not name its multiplexer"
        if signal.is_float and signal.length not in _FLOATS:
            return f"the DBC file declares a float of {signal.length} bits"
        return ""


def _raw_values(
    signals: Sequence[Any], data: bytes, multiplexer: str | None = None, selected: float | None = None
) -> Iterator[tuple[Any, float | None]]:
    """Yield each signal that the frame's multiplexers select, with its raw value.

    cantools decodes only whole messages, which fails for overlapping signals and unknown multiplexer values.
    """
    for signal in signals:
        ids = signal.multiplexer_ids
        if signal.multiplexer_signal == multiplexer and (multiplexer is None or selected in (ids or ())):
            raw = _raw_value(signal, data)
            yield signal, raw
            if signal.is_multiplexer and raw is not None:
                others = [other for other in signals if other is not signal]
                yield from _raw_values(others, data, signal.name, raw)


def _raw_value(signal: Any, data: bytes) -> float | None:
    """Return the unscaled value of a signal, or None if the frame ends before it does."""
    length: int = signal.length
    is_little = signal.byte_order == "little_endian"
    # A big-endian signal starts at its most significant bit, and bit 7 is the first of a byte.
    bits_before: int = signal.start if is_little else signal.start ^ 7
    bits_after = 8 * len(data) - bits_before - length
    if min(bits_before, bits_after, length - 1) < 0:
        return None
    raw = int.from_bytes(data, "little") >> bits_before if is_little else int.from_bytes(data) >> bits_after
    raw &= (1 << length) - 1
    if signal.is_float and length in _FLOATS:
        return float(struct.unpack(_FLOATS[length], raw.to_bytes(length // 8))[0])
    return raw - (1 << length) if signal.is_signed and raw >> length - 1 else raw


def _load(text: str) -> Any:
    try:
        return cantools.database.load_string(text, "dbc", strict=False)
    except Error:
        with contextlib.suppress(Error):
            return cantools.database.load_string(_ANNOTATIONS.sub("", f"{text}\n"), "dbc", strict=False)
        raise


def _sender(frame_id: int) -> int:
    return frame_id & 0xFF


def _group(frame_id: int) -> int:
    """Return the parameter group number (PGN)."""
    number = (frame_id & _WITHOUT_PRIORITY) >> 8
    return number if number >> 8 & 0xFF >= _BROADCAST_FORMAT else number & ~0xFF


def _in_group(messages: list[Any], frame_id: int) -> Any:
    """Return the most specific definition for a frame, or None if that is ambiguous."""
    # The layout of a proprietary group depends on its sender.
    is_proprietary = frame_id >> 16 & 0xFF in (0xEF, 0xFF)
    matches = (
        [message for message in messages if not (message.frame_id ^ frame_id) & _WITHOUT_PRIORITY]
        or [message for message in messages if _sender(message.frame_id) == _sender(frame_id)]
        or [message for message in messages if _sender(message.frame_id) in (0xFE, 0xFF)]
        or ([] if is_proprietary else messages)
    )
    return matches[0] if len(matches) == 1 else None


def _is_reserved(signal: Any, raw: Any) -> bool:
    """Apply the conventions of J1939, unless the file gives the value another meaning."""
    if signal.is_signed or signal.is_float:
        return False
    if signal.choices and raw in signal.choices:
        return bool(_NO_VALUE.fullmatch(str(signal.choices[raw])))
    if signal.length == 2:
        return bool(raw > 1)
    return (
        signal.maximum is None and signal.length in (8, 16, 32) and raw >> signal.length - 8 > _VALID_BYTE_MAX
    )


def _is_in_range(signal: Any, value: float) -> bool:
    """Check the signal's range, with a tolerance of half a step for rounding."""
    margin = abs(signal.scale) / 2
    is_low = signal.minimum is not None and value < signal.minimum - margin
    return (
        math.isfinite(value) and not is_low and (signal.maximum is None or value <= signal.maximum + margin)
    )
