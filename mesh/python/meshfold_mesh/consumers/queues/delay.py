"""`not_before`: delays a job when it is published."""

import time
from datetime import datetime

from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_mesh.protocol.queues import DELAY_S_MAX

__all__ = ("checked_seconds", "not_before")


def not_before(when: Duration | datetime) -> str:
    """Return a guard that delays a job in every queue: `graph.publish(jobs, mail, guards=[not_before(60)])`.

    Later jobs overtake the delayed job, even those with the same key. Other readers of the route receive the
    event immediately.

    :param when: a duration from now, or a point in time. The node that runs the queue compares it with its
        own clock
    :raises WiringError: if the delay is negative or longer than 366 days. A time in the past is allowed
    """
    now_ns = time.time_ns()
    if isinstance(when, datetime):
        when = max(0.0, when.timestamp() - now_ns / 1e9)
    return f"not_before {now_ns + round(checked_seconds(when) * 1e9)}"


def checked_seconds(delay: Duration) -> float:
    """Return a delay in seconds.

    :raises WiringError: if it is out of range
    """
    seconds = to_seconds(delay, "delay")
    if not 0 <= seconds <= DELAY_S_MAX:
        raise WiringError(f"a job cannot be delayed by {seconds} s", fix="use 0 s to 366 days", item="delay")
    return seconds
