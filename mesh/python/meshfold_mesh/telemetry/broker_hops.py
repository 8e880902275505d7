"""Spans for the NATS servers that a frame passes through.

A frame with sampled events gets the header `Nats-Trace-Dest`. Every server on its path then sends a report to
the sender's inbox (NATS message tracing, ADR-41). Reports are not signed, so their number and size are
limited, and they are used only for spans.
"""

import hashlib
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.kernel.tracing import SpanRecord, Tracing
from meshfold_core.ports.transport import Message, Transport

if TYPE_CHECKING:
    from meshfold_native import Batch

__all__ = ("BrokerHops",)

#: The maximum events per second for which server reports are requested.
EVENTS_PER_S: Final = 100
#: Reports are accepted for this many of the newest frames.
FRAMES_MAX: Final = 512
SERVERS_MAX: Final = 16
TEXT_CHARS_MAX: Final = 128
DURATION_NS_MAX: Final = 60_000_000_000


class _Server(msgspec.Struct):
    name: str


class _Header(msgspec.Struct):
    #: the path to this server, such as `1.2`; empty for the first server
    hop: tuple[str] = msgspec.field(default=("",), name="Nats-Trace-Hop")


class _Request(msgspec.Struct):
    header: _Header


class _Step(msgspec.Struct):
    ts: Annotated[datetime, msgspec.Meta(tz=True)]
    error: str = ""


class _Report(msgspec.Struct):
    server: _Server
    request: _Request
    events: Annotated[list[_Step], msgspec.Meta(min_length=1)]


@dataclass
class _Frame:
    #: the `send` spans of its events
    sends: list[SpanRecord]
    reported: set[str] = field(default_factory=set[str])


class BrokerHops:
    """Requests reports from the servers, and passes a span for each server and event to `record`.

    It is inactive until `start` is called.
    """

    def __init__(self, tracing: Tracing, record: Callable[[SpanRecord], None]) -> None:
        self._tracing = tracing
        self._record = record
        self._inbox = ""
        self._frames: BoundedDict[str, _Frame] = BoundedDict(FRAMES_MAX)
        self._second = self._events_left = 0
        #: reports that were malformed, repeated, late or too many
        self.ignored = 0

    async def start(self, transport: Transport, inbox: str) -> None:
        """Receive reports below the subject `inbox`, until the transport closes.

        Raises the same errors as `Transport.subscribe`.
        """
        inbox = f"{inbox}.{os.urandom(8).hex()}"
        await transport.subscribe(f"{inbox}.*", self._on_report)
        self._inbox = inbox

    def headers(self, batch: Batch) -> dict[str, str] | None:
        """Return the tracing headers for a batch with sampled events, or None if no reports are wanted."""
        if (second := int(time.monotonic())) != self._second:
            self._second = second
            self._events_left = EVENTS_PER_S
        if not self._inbox or not (sends := self._tracing.bridging(batch, self._events_left)):
            return None
        self._events_left -= len(sends)
        subject = f"{self._inbox}.{os.urandom(8).hex()}"
        self._frames[subject] = _Frame(sends)
        return {"Nats-Trace-Dest": subject}

    def _on_report(self, message: Message) -> None:
        try:
            frame = self._frames[message.subject]
            report = msgspec.json.decode(message.data, type=_Report)
        except KeyError, ValueError, RecursionError, msgspec.DecodeError:
            self.ignored += 1
            return
        hop = report.request.header.hop[0][:TEXT_CHARS_MAX]
        if hop in frame.reported or len(frame.reported) >= SERVERS_MAX:
            self.ignored += 1
            return
        frame.reported.add(hop)
        for send in frame.sends:
            self._record(_span(send, hop, report))


def _span(send: SpanRecord, hop: str, report: _Report) -> SpanRecord:
    """Return the span of one server.

    Even if the server's clock is wrong, the span starts between the send and the report.
    """
    first, last = (int(report.events[index].ts.timestamp() * 1e9) for index in (0, -1))
    start = max(send.start, min(first, time.time_ns()))
    return send._replace(
        kind="broker",
        operator=report.server.name[:TEXT_CHARS_MAX],
        span=_span_id(send, hop),
        parent=_span_id(send, hop.rpartition(".")[0]) if hop else send.span,
        start=start,
        end=start + min(max(last - first, 0), DURATION_NS_MAX),
        error=next((step.error[:TEXT_CHARS_MAX] for step in report.events if step.error), None),
    )


def _span_id(send: SpanRecord, hop: str) -> bytes:
    return hashlib.blake2b(send.span + hop.encode(), digest_size=8).digest()
