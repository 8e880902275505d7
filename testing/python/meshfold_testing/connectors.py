"""Simulated external systems for the sources and sinks of a gateway.

A system outlives the processes that connect to it, as a real device or database does.
"""

import asyncio
import contextlib
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from meshfold_core.durations import Instant
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.versions import reading_of
from meshfold_core.ports.connectors import Reading, Readings, Setup, Sink, Source

__all__ = ("SimulatedSink", "SimulatedSource")

#: The most readings that one `read` returns.
READINGS_MAX: Final = 1000


@dataclass
class _Log:
    """The readings of a simulated source, and the connections that wait for the next one."""

    readings: list[Reading] = field(default_factory=list[Reading])
    waiters: list[Callable[[], object]] = field(default_factory=list[Callable[[], object]])
    #: distinguishes its offsets from those that a gateway has saved for another device
    id: bytes = field(default_factory=lambda: uuid.uuid4().hex.encode())


class SimulatedSource:
    """The device or the broker behind a source. Get one from `GatewayApp.source`."""

    def __init__(self) -> None:
        #: the setpoints that gateways have written to it, as pairs of a key and a value
        self.setpoints: list[tuple[str, Any]] = []
        self._log = _Log()

    def send(self, value: Any, *, key: str | None = None, time: Instant | None = None) -> None:
        """Send a reading to each gateway that has this source.

        A gateway that is not running gets the reading later only if the connector in the file would, as
        `mqtt` and `kafka` do, but not `modbus`.

        :param value: the decoded value, in the schema of the route. Pass a `Reading` to set a quality or
            an id. It has its own key and time
        :param key: the key of the event, such as a tag or a topic
        :param time: when the device measured the value. The default is when the gateway receives it
        """
        reading = value if isinstance(value, Reading) else Reading(value, key=key, time=time)
        self._log.readings.append(reading)
        for wake in self._log.waiters[:]:
            # The event loop of a killed process is closed.
            with contextlib.suppress(RuntimeError):
                wake()

    def connector(self, *, replays: bool, kinds: Sequence[str] = ()) -> Source:
        """Return a connector that reads this source, as for `Node.source`.

        :param replays: whether it also reads what was sent while it was not open
        :param kinds: the values of `Reading.kind` that it is sent besides `change`
        """
        return _SourceConnector(self._log, self.setpoints, kinds, replays=replays)


class _SourceConnector:
    def __init__(
        self, log: _Log, setpoints: list[tuple[str, Any]], kinds: Sequence[str], *, replays: bool
    ) -> None:
        self.kinds = kinds
        self.replays = replays
        self._log = log
        self._setpoints = setpoints
        self._position = 0

    async def open(self, setup: Setup) -> None:
        log_id, _, position = (setup.offset or b"").partition(b":")
        if self.replays:
            self._position = int(position) if log_id == self._log.id else 0
        else:
            self._position = len(self._log.readings)

    @property
    def holds_readings(self) -> bool:
        return self._position < len(self._log.readings)

    async def read(self) -> Readings:
        log = self._log
        has_readings = asyncio.Event()
        wake = partial(asyncio.get_running_loop().call_soon_threadsafe, has_readings.set)
        log.waiters.append(wake)
        try:
            while self._position == len(log.readings):
                await has_readings.wait()
                has_readings.clear()
        finally:
            log.waiters.remove(wake)
        items = log.readings[self._position : self._position + READINGS_MAX]
        if self.replays:
            items = [
                replace(item, position=item.position or (log.id.decode(), offset))
                for offset, item in enumerate(items, self._position)
            ]
        self._position += len(items)
        return Readings(items, offset=b"%s:%d" % (log.id, self._position) if self.replays else None)

    async def write(self, key: str, value: Any) -> Any:
        self._setpoints.append((key, value))
        return value

    async def ack(self) -> None:
        pass

    async def close(self) -> None:
        pass


class SimulatedSink:
    """The database or the broker behind a sink. Get one from `GatewayApp.sink`.

    It stores its offset with its events, so it has each event once. It gets only final results. Like a
    database, it applies corrections: a replacement takes the place of its earlier version, and a withdrawal
    removes that. In a gateway file, it does so only if the connector that it stands for does.
    """

    def __init__(self) -> None:
        #: the events that gateways have written to it, in order
        self.events: list[Event[Any]] = []
        #: the offset of each client
        self._offsets: dict[str, bytes] = {}

    @property
    def values(self) -> list[Any]:
        """The values of `events`."""
        return [event.value for event in self.events]

    def connector(self, *, applies_corrections: bool = True) -> Sink:
        """Return a connector that writes to this sink, as for `Node.sink`.

        :param applies_corrections: with False, it is like a broker. It gets corrections only on request, and
            appends them to `events`
        """
        return _SinkConnector(self.events, self._offsets, corrections=applies_corrections or None)


class _SinkConnector:
    def __init__(
        self, events: list[Event[Any]], offsets: dict[str, bytes], *, corrections: bool | None
    ) -> None:
        self.corrections = corrections
        self._events = events
        self._offsets = offsets
        self._client = ""

    async def open(self, setup: Setup) -> bytes:
        self._client = setup.client
        return self._offsets.get(self._client, b"")

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        if self.corrections and any(e.replaces or Taint.DELIVERY_DUPLICATED in e.taints for e in events):
            current = {reading_of(event): event for event in (*self._events, *events)}
            self._events[:] = [event for event in current.values() if not event.withdrawn]
        else:
            self._events.extend(events)
        self._offsets[self._client] = offset

    async def close(self) -> None:
        pass
