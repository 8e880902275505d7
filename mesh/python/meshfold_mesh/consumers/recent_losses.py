"""Records when the loss counters of a task last increased, so that the warnings about them clear."""

from collections import Counter
from collections.abc import Mapping
from typing import Final

from meshfold_core.logs import get_logger
from meshfold_mesh.member.consumer_names import TaskName

__all__ = ("LOSS_TIMES", "WARNING_S", "recent_losses", "record_losses")

_log = get_logger("meshfold.mesh")

#: Seconds after its last increase for which a counter is reported as a warning.
WARNING_S: Final = 24 * 3600
#: For each loss counter: the hidden counter with the Unix time of its last increase.
LOSS_TIMES: Final = {name: f"{name}_at_s" for name in ("missed", "invalid", "reordered")}


def record_losses(task: TaskName, counters: Counter[str], saved: Mapping[str, int], now_ms: int) -> None:
    """Store the time for each loss counter that has increased since the last checkpoint."""
    for name, time_name in LOSS_TIMES.items():
        if counters[name] > saved.get(name, 0):
            if name == "missed" and name not in recent_losses(counters, now_ms):
                _log.warning("%s has missed stored events; `meshfold status` says why", task.text)
            counters[time_name] = max(0, now_ms // 1000)


def recent_losses(counters: Mapping[str, int], now_ms: int) -> list[str]:
    """Return the names of the loss counters that have increased within `WARNING_S`."""
    return [
        name
        for name, time_name in LOSS_TIMES.items()
        if time_name in counters and now_ms // 1000 - counters[time_name] < WARNING_S
    ]
