"""`StepPlanner`: how many events a task takes at once, and which event is to blame if its process dies.

No network, no clock.

Nouns
- A **step** gives some events to the user's functions.
  Nothing else of the node runs meanwhile, unless the step is in a thread.
- A **probe** is a step that is announced in a commit.
  If the next run finds the announcement, the step has not ended well.

Invariants
- A step is as large as fits into a moment and into the room for outputs, judged by the step before.
  The producer's batch does not matter.
- A run that finds a backlog begins with small probes, so each run gets further than the last.
- After a failed probe, its events are tried one by one.
  An event that fails `TRIES_MAX` probes alone is given up.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from meshfold_mesh.consumers.fair_scheduler import STEP_S

__all__ = ("EVENTS_MAX", "GROWTH", "SLOW_S", "STEP_S", "TRIES_MAX", "CrashProbe", "Step", "StepPlanner")

#: The most events in one step.
EVENTS_MAX: Final = 4096
#: A step has at most so many times the events of the one before.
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
    #: how often the next event has been tried alone, with this time
    tries: int


class Step(NamedTuple):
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

    def next(self, waiting: int) -> Step:
        """Return the step for some of the waiting events. It stays the same until `done`."""
        if self._tries >= TRIES_MAX:
            return Step(1, is_dead_letter=True)
        events = 1 if self._suspects else min(waiting, self._size)
        if not self._suspects and not self._probes_left:
            return Step(events, in_thread=self._is_slow)
        return Step(
            events, CrashProbe(max(events, self._suspects), self._tries + (events == 1)), self._is_slow
        )

    def done(self, events: int, seconds: float, output_bytes: int, room_bytes: int) -> None:
        """Note what a step has taken. It has no events if it was undone.

        :param room_bytes: what the outputs of one step may take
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
