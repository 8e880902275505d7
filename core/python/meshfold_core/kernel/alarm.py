"""The timer thread, which runs operators whose deadline has passed.

The thread starts when the first operator sets a timer, sleeps until the earliest deadline without polling,
and stops with its graph. A graph with a clock other than `SystemClock` has no such thread, so the code that
moves the clock must call `graph.advance()`.
"""

import threading
import weakref
from typing import TYPE_CHECKING

from meshfold_native import alarm_of

if TYPE_CHECKING:
    from meshfold_native import Alarm, GraphBase

__all__ = ("advance_if_alive", "start_alarm")


def start_alarm(graph: weakref.ref[GraphBase]) -> None:
    """Start the thread of a graph, unless the graph has its own clock."""
    owner = graph()
    alarm = None if owner is None else alarm_of(owner)
    if alarm is not None:
        threading.Thread(target=_run, args=(alarm, graph), name="meshfold alarm", daemon=True).start()


def advance_if_alive(graph: weakref.ref[GraphBase]) -> None:
    """Run the operators whose deadline has come, unless the graph is gone."""
    owner = graph()
    if owner is not None:
        owner.advance()


def _run(alarm: Alarm, graph: weakref.ref[GraphBase]) -> None:
    # The alarm is closed when the graph is dropped.
    while alarm.wait() and graph() is not None:
        advance_if_alive(graph)
