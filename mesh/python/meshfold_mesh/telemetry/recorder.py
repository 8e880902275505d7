"""Records the spans of a graph. It exports all of them, and retains the newest for the `trace` query.

The engine writes span records to a ring buffer (`meshfold.core.Tracing`). A thread reads the buffer a few
times a second, so that Python does no per-event work. Lost spans are counted wherever they are lost: in the
ring buffer, here, and at the collector.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Final

from meshfold_core.graph import Graph
from meshfold_core.kernel.tracing import SpanRecord, Tracing
from meshfold_core.logs import get_logger
from meshfold_core.model.clocks import SystemClock
from meshfold_mesh.protocol.traces import TracedSpan
from meshfold_mesh.telemetry.broker_hops import BrokerHops
from meshfold_mesh.telemetry.otlp import OtlpExporter, SpanFactory, otlp_exporter
from meshfold_mesh.telemetry.settings import TelemetrySettings
from meshfold_mesh.telemetry.span_buffer import SpanBuffer
from meshfold_mesh.telemetry.spans import SpanAttributes

__all__ = ("Recorder",)

log = get_logger("meshfold.telemetry")

#: The maximum denials and rejections per second that are recorded as spans. Further ones are only counted.
DENIALS_PER_S: Final = 20
#: How long `close` waits for the last export, and then for its cancellation.
FLUSH_S: Final = 3.0
GIVE_UP_S: Final = 2.0


class Recorder:
    """Records the spans of a graph from `start` to `close`. It does nothing if tracing is disabled."""

    def __init__(
        self,
        graph: Graph,
        settings: TelemetrySettings,
        *,
        node: str,
        mesh: str,
        exporter: Callable[[TelemetrySettings], OtlpExporter] = otlp_exporter,
        now_ns: Callable[[], int] = SystemClock.wall_ns,
    ) -> None:
        self._graph = graph
        #: The settings given at creation.
        self.settings = settings
        self._names = (node, mesh)
        #: attributes that the node adds; set before `start`
        self.attributes = SpanAttributes()
        self._make_exporter = exporter
        self._now_ns = now_ns
        self._tracing = Tracing(graph)
        self._buffer = SpanBuffer(self._tracing)
        self.hops = BrokerHops(self._tracing, self._buffer.add)
        self._denial_second = (0, 0)
        self._denials_dropped = 0
        self._wake = threading.Event()
        self._closing = False
        self._thread: threading.Thread | None = None
        self._exporter: OtlpExporter | None = None
        self._factory: SpanFactory | None = None
        self._exported = 0
        self._failed = 0

    def start(self) -> None:
        """Start recording if tracing is on. Idempotent.

        :raises ConfigError: if spans are exported and OpenTelemetry is missing or misconfigured
        """
        if not self.settings.on or self._thread is not None:
            return
        node, mesh = self._names
        if self.settings.endpoint is not None:
            self._factory = SpanFactory(
                self.settings,
                self.attributes,
                node=node,
                namespace=mesh,
                incarnation=self._graph.incarnation.hex(),
            )
            self._exporter = self._make_exporter(self.settings)
        settings = self.settings
        self._tracing.start(settings.ratio, settings.roots_per_s, settings.spans_per_s)
        self._thread = threading.Thread(target=self._run, name=f"meshfold-spans-{node}", daemon=True)
        self._thread.start()

    @contextmanager
    def including(self, graph: Graph, *, continues_traces: bool = False) -> Generator[None]:
        """Also record the spans of another graph within the block. That graph never starts a trace.

        :param continues_traces: whether it samples the events that are published with a sampled `traceparent`
        """
        if self._thread is None:
            yield
            return
        tracing = Tracing(graph)
        settings = self.settings
        tracing.start(0.0, settings.roots_per_s if continues_traces else 0, settings.spans_per_s)
        with self._buffer.including(tracing):
            yield

    def _run(self) -> None:
        while True:
            self._wake.wait(self.settings.interval_s)
            closing = self._closing
            self._drain()
            if closing:
                return

    def _drain(self) -> None:
        """Take and export records until none is left."""
        while self._buffer.fill():
            records = self._buffer.take(self.settings.batch_spans)
            if self._exporter is not None and self._factory is not None:
                self._export(self._exporter, self._factory, records)

    def _export(self, exporter: OtlpExporter, factory: SpanFactory, records: list[SpanRecord]) -> None:
        try:
            arrived = exporter.export(factory.spans(records))
        except Exception:
            # A failing exporter must not stop the node. Its spans are counted as failed.
            log.exception("spans not exported")
            arrived = False
        if arrived:
            self._exported += len(records)
        else:
            self._failed += len(records)

    @property
    def is_on(self) -> bool:
        """Whether spans are being recorded."""
        return self._thread is not None

    def add(self, record: SpanRecord) -> None:
        """Record a span that the engine did not create."""
        self._buffer.add(record)

    def denied(self, action: str, route: str, principal: str, error: str = "grant_denied") -> None:
        """Record that an action was denied to a principal. Beyond `DENIALS_PER_S` it is only counted."""
        self._refused("denied", action, route, principal, error)

    def rejected(self, reason: str, where: str) -> None:
        """Record that a frame was rejected. Beyond `DENIALS_PER_S` it is only counted."""
        self._refused("rejected", None, where, None, reason)

    def _refused(self, kind: str, action: str | None, route: str, principal: str | None, error: str) -> None:
        if self._thread is None:
            return
        now = self._now_ns()
        second, count = self._denial_second
        if now // 1_000_000_000 != second:
            second = now // 1_000_000_000
            count = 0
        self._denial_second = second, count + 1
        if count >= DENIALS_PER_S:
            self._denials_dropped += 1
            return
        record = SpanRecord(
            kind=kind,
            event="",
            producer=b"",
            route=route,
            trace=os.urandom(16),
            span=os.urandom(8),
            parent=None,
            links=[],
            inputs=0,
            operator=action,
            correlation=principal,
            taints=[],
            size=0,
            start=now,
            end=now,
            error=error,
        )
        self._buffer.add(record)

    def kept(self) -> list[SpanRecord]:
        """See `SpanBuffer.kept`."""
        return self._buffer.kept()

    def after(self, place: int, records_max: int) -> tuple[int, list[SpanRecord]]:
        """See `SpanBuffer.after`."""
        return self._buffer.after(place, records_max)

    def export_foreign(self, spans: Sequence[TracedSpan]) -> bool:
        """Export spans from another site, if this node has an exporter.

        This call blocks. Return False if the collector did not accept the spans.
        """
        if self._exporter is None or self._factory is None:
            return True
        return self._exporter.export(self._factory.foreign(spans))

    def recent_traces(self) -> dict[str, str]:
        """See `SpanBuffer.recent_traces`."""
        return self._buffer.recent_traces()

    def counters(self) -> dict[str, int]:
        """Return the span counters.

        They are `recorded`, `exported`, `failed` (rejected by the collector) and `dropped` (the buffer was
        full, or a server's report was invalid).
        """
        recorded, dropped = self._buffer.counts()
        return {
            "recorded": recorded,
            "exported": self._exported,
            "failed": self._failed,
            "dropped": dropped + self._denials_dropped + self.hops.ignored,
        }

    def close(self) -> None:
        """Stop recording and export the remaining spans.

        Blocks for at most `FLUSH_S` plus `GIVE_UP_S`. Idempotent.
        """
        thread = self._thread
        self._thread = None
        if thread is None:
            return
        self._tracing.stop()
        self._closing = True
        self._wake.set()
        thread.join(FLUSH_S)
        if self._exporter is not None:
            self._exporter.shutdown()
        thread.join(GIVE_UP_S)
