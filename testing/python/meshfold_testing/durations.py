"""Parsing of the durations that tests pass to a simulated mesh.

Unlike the durations of a node's settings, these have no upper limit.
"""

import math
from datetime import timedelta

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.durations import parse_duration

__all__ = ("Duration", "seconds_of")

#: Seconds, a `timedelta`, or a string such as `200ms`, `31s`, `5m`, `2h` or `20d`.
Duration = float | str | timedelta


def seconds_of(duration: Duration) -> float:
    """Return a duration in seconds.

    :raises ConfigError: if it is negative, endless, or not a duration
    """
    if isinstance(duration, str):
        return parse_duration(duration, "the time", most_s=math.inf)
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not 0 <= seconds < math.inf:
        raise ConfigError(
            f"{duration!r} is not a duration",
            fix='pass seconds from 0, or a string such as "15s"',
            item="duration",
        )
    return seconds
