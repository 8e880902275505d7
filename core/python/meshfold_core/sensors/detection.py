"""Detections: events that are derived from some of the samples of a route."""

from collections.abc import Callable

from meshfold_core.concurrency.closing import Closing
from meshfold_core.kernel.kernel import Kernel
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_native import EdgeCounters

__all__ = ("DetectionNode",)


class DetectionNode[T, U](Closing):
    """Calls `detect` with each sample of `source`, and publishes its result on `sink`.

    None means no detection.

    A detection has the sample as its parent. If `detect` raises,
    the failure is counted and the node continues.
    """

    def __init__(
        self, graph: Kernel, source: Route[T], sink: Route[U], detect: Callable[[T], U | None]
    ) -> None:
        def look(event: Event[T]) -> None:
            detection = detect(event.value)
            if detection is not None:
                graph.publish(sink, detection, parents=[event], time=event.time)

        look.__qualname__ = f"detection {source.text} -> {sink.text}"
        self._edge = graph.observe(source, look)

    @property
    def counters(self) -> EdgeCounters:
        """The counters of the samples."""
        return self._edge.counters

    def close(self) -> None:
        """Detach the node. Idempotent."""
        self._edge.close()
