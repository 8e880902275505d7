"""Spans for the time that a stored event has waited, from the times that its reader has.

These come from the clocks of the producer, the broker and the reader. A wait never has a negative duration.
"""

import os
from typing import Any, Final

from meshfold_core.durations import to_seconds
from meshfold_core.model.event import Event
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.telemetry import Recorder
from meshfold_mesh.telemetry.records import event_record
from meshfold_security.stamps import stamp_ns

__all__ = ("record_waits",)

#: Two clocks of a producer agree if they differ by less than this.
_TOLERANCE_NS: Final = 10**9


def record_waits(
    recorder: Recorder, consumer: str | None, event: Event[Any], batch: Batch, until_ns: int
) -> None:
    """Record where a sampled event of a batch has waited.

    :param until_ns: when its first attempt began, by the wall clock
    """
    hlc, stored_ns = batch.times_of(event.seq)
    if not (hlc and stored_ns and recorder.admits("wait")):
        return
    since_ns = _published_ns(event, stamp_ns(hlc))
    if batch.seq:
        waits = [("link" if event.site else "outbox", since_ns, stored_ns), ("store", stored_ns, until_ns)]
    else:
        waits = [("outbox", since_ns, until_ns)]
    record = event_record("wait", event, consumer)
    for place, start, end in waits:
        recorder.add(record._replace(span=os.urandom(8), stage=place, start=min(start, end), end=end))


def _published_ns(event: Event[Any], signed_ns: int) -> int:
    """Return when an event was published, or else when its batch was signed.

    A batch may be signed much later. But the steady clock of the producer does not follow corrections of its
    wall clock, so it is used only if another time confirms it.
    """
    steady_ns = event.ingest_time
    linger_ns = to_seconds(event.route.linger or 0, "linger") * 1e9
    is_stamped = event.operator is None and abs(event.time - steady_ns) < _TOLERANCE_NS
    # The time of a signature is rounded down to a millisecond.
    return steady_ns if is_stamped or -(10**6) < signed_ns - steady_ns <= linger_ns else signed_ns
