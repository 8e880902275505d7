"""Decides how many events a task processes at once, and which event is responsible if its process crashes.

A **step** passes some events to the user's functions. Nothing else on the node runs during a step, unless the
step runs in a thread. A **probe** is a step that is announced in a commit: if the next run finds the
announcement, the step did not complete. This module uses no network and no clock.

Invariants:
- The size of a step is limited by a time budget and by the room for outputs, as estimated from the previous
  step. It is independent of the producer's batches.
- A run that finds a backlog starts with small probes, so each run gets further than the previous one.
- After a failed probe, its events are tried one at a time. An event that fails `TRIES_MAX` probes on its own
  becomes a dead letter.

A process that dies cannot record anything, and announcing every step would cost a commit each. Steps do not
always run in a thread, because each would wait twice for the interpreter lock.
"""

from typing import Final, NamedTuple

import msgspec

from meshfold_mesh.consumers.fair_scheduler import STEP_S

__all__ = (
    "EVENTS_MAX",
    "GROWTH",
    "SLOW_S",
    "STEP_S",
    "TRIES_MAX",
    "CrashProbe",
    "PlannedStep",
    "StepPlanner",
)

#: The most events in one step.
EVENTS_MAX: Final = 4096
#: The maximum factor by which a step can grow over the previous one.
GROWTH: Final = 4
#: The probes with which a run begins.
FIRST_PROBES: Final = 6
TRIES_MAX: Final = 3
#: If one event takes longer, steps run in a thread, so that the node keeps its leases.
SLOW_S: Final = 0.1


class CrashProbe(msgspec.Struct, array_like=True, frozen=True):
    """The announcement of a step."""

    #: how many of the next events are suspect if it fails
    suspects: int
    #: How many times the next event has been tried on its own, including this attempt.
    tries: int


class PlannedStep(NamedTuple):
    """What to do next."""

    events: int
    #: to be committed before the step, if there is one
    probe: CrashProbe | None = None
    in_thread: bool = False
    #: whether the event is to become a dead letter, without another try
    is_dead_letter: bool = False


class StepPlanner:
    """Plans the steps of one run.

    :param failed: the probe that the last commit has announced
    """

    def __init__(self, failed: CrashProbe | None) -> None:
        self._size = 1
        self._probes_left = FIRST_PROBES
        self._suspects = 0 if failed is None else failed.suspects
        self._tries = 0 if failed is None else failed.tries
        # An event that is too slow for the event loop has cost the last run its lease.
        self._is_slow = failed is not None

    def next(self, waiting: int) -> PlannedStep:
        """Return the step for some of the waiting events. It stays the same until `done`."""
        if self._tries >= TRIES_MAX:
            return PlannedStep(1, is_dead_letter=True)
        events = 1 if self._suspects else min(waiting, self._size)
        if not self._suspects and not self._probes_left:
            return PlannedStep(events, in_thread=self._is_slow)
        return PlannedStep(
            events, CrashProbe(max(events, self._suspects), self._tries + (events == 1)), self._is_slow
        )

    def done(self, events: int, seconds: float, output_bytes: int, room_bytes: int) -> None:
        """Record the cost of a step. `events` is 0 if the step was rolled back.

        :param room_bytes: the maximum size of one step's outputs
        """
        if not self._suspects:
            self._probes_left = max(0, self._probes_left - 1)
        self._suspects = max(0, self._suspects - events)
        self._tries = 0
        events = max(1, events)
        self._is_slow = seconds > events * SLOW_S or (self._is_slow and seconds > events * STEP_S)
        by_time = events * STEP_S / seconds if seconds > 0 else EVENTS_MAX
        by_size = events * room_bytes / output_bytes if output_bytes > 0 else EVENTS_MAX
        self._size = max(1, int(min(by_time, by_size, max(self._size, GROWTH * events), EVENTS_MAX)))

    def caught_up(self) -> None:
        """Record that no event waits, so none is suspect."""
        self._probes_left = 0
        self._suspects = 0
        self._tries = 0
