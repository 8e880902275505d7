"""Determinism checks: transcripts for comparing two runs, and reruns of logged inputs."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from meshfold_core.errors import WiringError
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_native import GraphBase, keep_transcript, transcript

__all__ = ("LogClock", "Transcript", "record", "rerun", "transcript_of")


class Transcript(NamedTuple):
    """A hash over all events of a graph in the order they were stored, and their number."""

    hash: bytes
    events: int


class LogClock:
    """A clock for `rerun`. It shows the time at which the current input originally arrived."""

    def __init__(self) -> None:
        self.wall_ns = 0

    def now(self) -> tuple[int, int]:
        """Return (wall ns, monotonic ns). Both are equal."""
        return self.wall_ns, self.wall_ns


def record(graph: GraphBase) -> None:
    """Start a transcript of the graph. Each event is then encoded once more, which takes time."""
    keep_transcript(graph)


def transcript_of(graph: GraphBase) -> Transcript:
    """Return the transcript up to now.

    :raises WiringError: if `record` was not called
    """
    recorded = transcript(graph)
    if recorded is None:
        raise WiringError("this graph has no transcript", fix="call record(graph) first", item="transcript")
    return Transcript(*recorded)


def rerun(graph: GraphBase, log: Iterable[Event[Any]], clock: LogClock) -> int:
    """Publish the inputs of a log again, in order, each at its original time. Return their number.

    A graph with the same producer, incarnation and operators, and with this clock, then contains exactly the
    same events. Events that operators derived are skipped, because the operators derive them again.
    """
    count = 0
    for event in log:
        if event.operator is not None:
            continue
        clock.wall_ns = event.ingest_time
        envelope = {name: getattr(event, name) for name in Envelope.__optional_keys__ - {"traceparent"}}
        if event.clock == "system":
            del envelope["clock"]
        graph.publish(event.route, event.value, **envelope)
        count += 1
    return count
