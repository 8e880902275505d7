"""Decodes the messages of a source into readings. The engine does the work for each message."""

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

import msgspec

from meshfold_connectors.local_times import LocalTimes
from meshfold_connectors.skipped_input import SkippedInput
from meshfold_connectors.trace_headers import continue_trace
from meshfold_core.errors import ConfigError, WiringError
from meshfold_core.operators.message_fields import MessageFields, conversion_shape
from meshfold_core.ports.connectors import Reading, Setup
from meshfold_core.ports.message_budget import engine_of
from meshfold_native import Decoder, DecoderBudget

__all__ = ("READ_BYTES_MAX", "MessageDecoder", "MessageExpression", "mark_snapshots", "text_or_bytes")


#: One `read` takes no further message once its messages and their readings need this much memory.
READ_BYTES_MAX: Final = 16 << 20
#: How many fields that the schema lacks are named in the warning.
NAMED_MAX: Final = 16


class MessageDecoder:
    """The decoder of one source. A malformed message gets the quality `refused`.

    :param fields: the expressions that select the readings of a message. See `docs/reference/messages.md`
    :param separator: the character between the parts of a topic
    :raises ConfigError: if `fields` is invalid
    """

    def __init__(self, fields: Mapping[str, Any] | None, separator: str = "/") -> None:
        try:
            parsed = MessageFields(fields or {}, separator)
            self._engine = Decoder(msgspec.json.encode(parsed.settings), Reading, None, DecoderBudget())
        except WiringError as error:
            raise ConfigError(error.what, fix=error.fix, item="fields") from None
        except ValueError as error:
            raise ConfigError(f"fields is not valid: {error}", item="fields") from None
        self.fields = parsed
        self._settings = parsed.settings
        self._used_fields = frozenset[str]() if "value" in parsed.settings else parsed.used_fields
        self._unknown_fields: set[str] = set()
        #: whether `fields` takes the time of a reading from its message
        self.has_time = "time" in parsed.settings
        #: False if `decode` does not need the headers
        self.reads_headers = parsed.reads("headers")

    def bind(self, setup: Setup) -> None:
        """Prepare for the messages of a connection."""
        schema = setup.route.schema
        settings = self._settings | {"shape": conversion_shape(schema)}
        load = None if schema.kind in ("float", "int", "bool", "str") else schema.decode
        self.budget = setup.budget
        #: what the current message, and all of this connection, have used
        self.usage = engine_of(setup.budget)
        self._engine = Decoder(msgspec.json.encode(settings), Reading, load, self.usage)
        self._local_times = LocalTimes()
        self._is_in_batch = False
        self._probed: list[tuple[str, bytes | None, list[Reading], str]] = []
        self._setup = setup
        self._skipped = SkippedInput(setup, "skipped")
        setup.counters["unknown_fields"] += 0

    def decode_batch[T](
        self, messages: Iterable[T], readings_of: Callable[[T], list[Reading]]
    ) -> tuple[list[Reading], list[T]]:
        """Take as many messages as one `read` has memory for. Return their readings, and those messages.

        :param readings_of: calls `decode`. The times of its readings are final only when this method returns
        """
        items: list[Reading] = []
        taken: list[T] = []
        total_bytes = self.usage.total_bytes
        end_bytes = total_bytes() + READ_BYTES_MAX
        self._is_in_batch = True
        try:
            for message in messages:
                items += readings_of(message)
                taken.append(message)
                if total_bytes() >= end_bytes:
                    break
        finally:
            self._is_in_batch = False
            self._finish()
        return items, taken

    def decode(
        self,
        payload: bytes | None,
        topic: str,
        key: str | bytes | None,
        time_ns: int | None = None,
        headers: Collection[tuple[str, str | bytes | None]] | None = None,
        *,
        may_be_empty: bool = False,
        has_budget: bool = False,
    ) -> list[Reading]:
        """Return the readings of a message. `key` and `time_ns` are their defaults.

        :param payload: None for a tombstone
        :param may_be_empty: a message that is empty, or whose list is, does not count as skipped
        :param has_budget: the caller has begun the budget of the message, and derived `payload` from it
        """
        if not has_budget:
            self.usage.begin()
        now_ns = time.time_ns()
        document = _headers_json(headers) if headers and self.reads_headers else b"{}"
        readings, reason, unknown, clock_changes = self._engine.decode(
            payload, topic, key, document, time_ns, now_ns
        )
        if headers:
            continue_trace(readings, headers)
        for index, distance_ns in clock_changes:
            self._local_times.add(readings[index], topic, distance_ns, time_ns or now_ns)
        if readings:
            self._skipped.record_reading()
        elif not (may_be_empty and str(reason).endswith("it is empty")):
            self._skipped.record_skipped(f"{topic:.100}: {reason}")
        if unknown and not self._used_fields.issuperset(unknown):
            self._record_unknown([name[:60] for name in unknown if name not in self._used_fields])
        if self._setup.on_message is not None:
            self._probed.append((topic, payload, readings, "" if readings else reason or ""))
        if not self._is_in_batch:
            self._finish()
        return readings

    def refuse(self, payload: bytes, topic: str, key: str | bytes | None, reason: str) -> list[Reading]:
        """Like `decode` in `decode_batch`, for a message that the caller has found to be malformed."""
        self.usage.begin()
        self.usage.admit(len(payload))
        key_text = key.hex() if isinstance(key, bytes) else key
        readings = [Reading(key=key_text, quality="refused", reason=reason, raw=payload)]
        if self._setup.on_message is not None:
            self._probed.append((topic, payload, readings, ""))
        return readings

    def _finish(self) -> None:
        self._local_times.resolve()
        if self._setup.on_message is not None:
            for message in self._probed:
                self._setup.on_message(*message)
            self._probed.clear()

    def _record_unknown(self, names: list[str]) -> None:
        self._setup.counters["unknown_fields"] += len(names)
        known = self._unknown_fields
        if len(known) < NAMED_MAX and not known.issuperset(names):
            known.update([name for name in names if name not in known][: NAMED_MAX - len(known)])
            self._setup.problems.report(
                "unknown fields",
                f"it drops fields that the schema lacks: {', '.join(map(repr, sorted(known)))}",
                severity="warning",
                fix="add them to the schema, or select the others with fields.value",
            )


class MessageExpression:
    """An expression of a whole message, for a setting such as the cursor of a source.

    :raises ConfigError: if it is invalid
    """

    def __init__(self, setting: str, text: str) -> None:
        self.name = f'{setting} = "{text:.100}"'
        try:
            settings = MessageFields({"value": text}, "/").settings
        except WiringError as error:
            raise ConfigError(
                error.what.replace("fields.value", setting), fix=error.fix, item=setting
            ) from None
        self._budget = DecoderBudget()
        self._engine = Decoder(
            msgspec.json.encode(settings | {"shape": "string"}), Reading, None, self._budget
        )

    def text(self, payload: bytes, headers: Iterable[tuple[str, str]]) -> str | None:
        """Return the result as a string. None if it is missing, null or empty, or cannot be computed."""
        self._budget.begin()
        readings, *_ = self._engine.decode(payload, "", None, _headers_json(headers), None, time.time_ns())
        return next((str(item.value) or None for item in readings if item.quality == "good"), None)


def text_or_bytes(data: bytes) -> str | bytes:
    """Return data as a string if it is printable UTF-8, and otherwise unchanged."""
    text = data.decode(errors="surrogateescape")
    return text if text.isprintable() else data


def _headers_json(headers: Iterable[tuple[str, str | bytes | None]]) -> bytes:
    values = {name: text_or_bytes(value) if isinstance(value, bytes) else value for name, value in headers}
    return msgspec.json.encode(
        {name: value.hex() if isinstance(value, bytes) else value for name, value in values.items()}
    )


def mark_snapshots(readings: list[Reading]) -> None:
    """Mark the readings of a message with current values, except for a series of one key."""
    counts = Counter(reading.key for reading in readings)
    for reading in readings:
        if counts[reading.key] == 1:
            reading.kind = "snapshot"
