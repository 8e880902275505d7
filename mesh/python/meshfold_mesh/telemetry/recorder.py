"""Records the spans of a graph. It exports all of them, and retains the newest for the `trace` query.

The engine writes span records to a ring buffer (`meshfold.core.Tracing`). A thread reads the buffer a few
times a second, so that Python does no per-event work. Lost spans are counted wherever they are lost: in the
ring buffer, here, and at the collector.
"""

import os
import threading
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from meshfold_core.errors import ConfigError
from meshfold_core.graph import Graph
from meshfold_core.kernel.tracing import SpanRecord, Tracing
from meshfold_core.logs import get_logger
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.event import Event
from meshfold_mesh.telemetry.app_spans import AppSpan
from meshfold_mesh.telemetry.broker_hops import BrokerHops
from meshfold_mesh.telemetry.otlp import SdkExporter, SpanExporter, SpanFactory
from meshfold_mesh.telemetry.provider import root_ratio, sdk_tracer
from meshfold_mesh.telemetry.records import blank_record, event_record
from meshfold_mesh.telemetry.settings import TelemetrySettings
from meshfold_mesh.telemetry.span_buffer import SpanBuffer
from meshfold_mesh.telemetry.spans import SpanAttributes

__all__ = ("Recorder",)

log = get_logger("meshfold.telemetry")

#: The maximum denials and rejections per second that are recorded as spans. Further ones are only counted.
DENIALS_PER_S: Final = 20
#: How often records are exported, in seconds, and the most in one request.
INTERVAL_S: Final = 0.1
BATCH_SPANS: Final = 512
#: With a limit on the spans per second, the buffers last longer, and fewer requests save CPU time.
LIMITED_INTERVAL_S: Final = 0.5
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
        exporter: Callable[[TelemetrySettings, Callable[[str], object]], SpanExporter] = SdkExporter,
        now_ns: Callable[[], int] = SystemClock.wall_ns,
    ) -> None:
        self._graph = graph
        #: The settings given at creation.
        self.settings = settings
        self._names = (node, mesh)
        #: attributes that the node adds; set before `start`
        self.attributes = SpanAttributes(node=node, keys=settings.keys)
        #: why some settings are ignored; known after `start`
        self.warnings: list[str] = []
        self._make_exporter = exporter
        self._now_ns = now_ns
        self._tracing = Tracing(graph)
        self._buffer = SpanBuffer(self._tracing)
        self.hops = BrokerHops(self._tracing, self._buffer.add)
        #: starts the recording in each included graph
        self._starts: dict[Tracing, Callable[[], None]] = {}
        self._lock = threading.RLock()
        #: the spans from Python in the current second, by kind, and all that exceeded the limit
        self._second = 0
        self._admitted = Counter[str]()
        self._dropped = 0
        self._wake = threading.Event()
        self._is_closed = False
        self._thread: threading.Thread | None = None
        self._exporter: SpanExporter | None = None
        self._factory: SpanFactory | None = None
        self._exported = 0
        self._failed = 0

    def start(self) -> None:
        """Start recording if tracing is on, or the process has a tracer provider. Idempotent."""
        settings = self.settings
        tracer = sdk_tracer() if settings.follows_provider else None
        with self._lock:
            if not (settings.on or tracer) or self._thread is not None or self._is_closed:
                return
            self.warnings += settings.warnings
            if tracer or settings.exporters or settings.endpoint:
                self._create_exporter()
            ratio = settings.ratio
            if ratio is None:
                ratio = 1.0 if tracer is None else root_ratio(tracer)
            self._start_graph(self._tracing, ratio, settings.roots_per_s, None)
            for start in self._starts.values():
                start()
            self._thread = threading.Thread(
                target=self._run, name=f"meshfold-spans-{self._names[0]}", daemon=True
            )
            self._thread.start()

    def follow_provider(self) -> None:
        """Start recording if the application has set its provider after the node started."""
        if self._thread is None and self.settings.follows_provider:
            self.start()

    def _create_exporter(self) -> None:
        node, mesh = self._names
        incarnation = self._graph.incarnation.hex()
        try:
            self._factory = SpanFactory(
                self.settings, self.attributes, node=node, namespace=mesh, incarnation=incarnation
            )
        except ConfigError as error:
            self.warnings.append(str(error))
        else:
            self._exporter = self._make_exporter(self.settings, self.warnings.append)

    def _start_graph(
        self, tracing: Tracing, ratio: float, roots_per_s: int | None, consumer: str | None
    ) -> None:
        def open_span(record: SpanRecord) -> AppSpan:
            return AppSpan(self, record._replace(consumer=consumer))

        tracing.start(ratio, roots_per_s, self.settings.spans_per_s, open_span=open_span)

    @contextmanager
    def including(
        self, graph: Graph, *, continues_traces: bool = False, consumer: str | None = None
    ) -> Generator[None]:
        """Also record the spans of another graph within the block. That graph never starts a trace.

        :param continues_traces: whether it samples the events that are published with a sampled `traceparent`
        :param consumer: the name of the consumer that runs the graph
        """
        tracing = Tracing(graph)
        roots_per_s = self.settings.roots_per_s if continues_traces else 0
        with self._lock:
            if roots_per_s:
                # Each append has a graph of its own, so they share the limit here.
                roots_per_s = max(0, roots_per_s - self._this_second()["publish"])
            start = partial(self._start_graph, tracing, 0.0, roots_per_s, consumer)
            self._starts[tracing] = start
            if self.is_on:
                start()
        try:
            with self._buffer.including(tracing, consumer):
                yield
        finally:
            with self._lock:
                del self._starts[tracing]
                if continues_traces:
                    self._this_second()["publish"] += tracing.counts()[0]

    def _run(self) -> None:
        interval_s = INTERVAL_S if self.settings.spans_per_s is None else LIMITED_INTERVAL_S
        while True:
            closing = self._wake.wait(interval_s)
            self._drain()
            if closing:
                return

    def _drain(self) -> None:
        """Take and export records until none is left."""
        while self._buffer.fill():
            records = self._buffer.take(BATCH_SPANS)
            if self._exporter is not None and self._factory is not None and self.is_exporting:
                self._export(self._exporter, self._factory, records)

    def _export(self, exporter: SpanExporter, factory: SpanFactory, records: list[SpanRecord]) -> None:
        try:
            arrived = exporter.export(factory.spans(records))
        except Exception:
            # A failing exporter must not stop the node. Its spans are counted as failed.
            log.exception("spans not exported")
            arrived = 0
        self._exported += arrived
        self._failed += len(records) - arrived

    @property
    def is_on(self) -> bool:
        """Whether spans are being recorded."""
        return self._thread is not None

    @property
    def is_exporting(self) -> bool:
        """Whether spans also leave the node."""
        return self._exporter is not None and self._exporter.has_receiver

    def admits(self, kind: str, per_s: int | None = None) -> bool:
        """Return whether to create a span of this kind. One beyond the limit is counted as dropped.

        :param per_s: the limit, if it is not that of the settings
        """
        if self._thread is None:
            return False
        limit = per_s or self.settings.spans_per_s
        with self._lock:
            self._this_second()[kind] += 1
            is_admitted = limit is None or self._admitted[kind] <= limit
            self._dropped += not is_admitted
        return is_admitted

    def _this_second(self) -> Counter[str]:
        if (second := self._now_ns() // 10**9) != self._second:
            self._second = second
            self._admitted.clear()
        return self._admitted

    def add(self, record: SpanRecord, *, is_exported: bool = False) -> None:
        """Record a span that the engine did not create.

        :param is_exported: whether the application's provider has it already
        """
        if is_exported:
            self._buffer.retain(record)
        else:
            self._buffer.add(record)

    def dead_letter(self, consumer: str, event: Event[Any], attempts: int) -> None:
        """Record that an event has become a dead letter, if it is sampled."""
        if event.sampled and self.admits("dead_letter"):
            record = event_record("dead_letter", event, consumer)
            self._add_error(record._replace(attempt=attempts), "dead_letter")

    def _add_error(self, record: SpanRecord, error: str) -> None:
        now = self._now_ns()
        self._buffer.add(record._replace(span=os.urandom(8), start=now, end=now, error=error))

    def denied(self, action: str, route: str, principal: str, error: str = "grant_denied") -> None:
        """Record that an action was denied to a principal. Beyond `DENIALS_PER_S` it is only counted."""
        self._refused("denied", action, route, principal, error)

    def rejected(self, reason: str, where: str) -> None:
        """Record that a frame was rejected. Beyond `DENIALS_PER_S` it is only counted."""
        self._refused("rejected", None, where, None, reason)

    def _refused(self, kind: str, action: str | None, route: str, principal: str | None, error: str) -> None:
        if self.admits("refusal", DENIALS_PER_S):
            record = blank_record(kind, route)
            self._add_error(
                record._replace(trace=os.urandom(16), operator=action, correlation=principal), error
            )

    def kept(self) -> list[SpanRecord]:
        """See `SpanBuffer.kept`."""
        return self._buffer.kept()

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
            "dropped": dropped + self._dropped + self.hops.ignored,
        }

    def close(self) -> None:
        """Stop recording and export the remaining spans.

        Blocks for at most `FLUSH_S` plus `GIVE_UP_S`. Idempotent.
        """
        with self._lock:
            thread = self._thread
            self._thread = None
            self._is_closed = True
        if thread is None:
            return
        self._tracing.stop()
        self._wake.set()
        thread.join(FLUSH_S)
        if self._exporter is not None:
            self._exporter.shutdown()
        thread.join(GIVE_UP_S)
