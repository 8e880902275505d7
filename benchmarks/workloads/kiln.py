"""The record of eight fields that several workloads send."""

import random
from dataclasses import dataclass
from typing import Final

__all__ = ("KEYS", "Reading", "reading")

KEYS: Final = 100


@dataclass
class Reading:
    """The state of one kiln."""

    machine: str
    batch: int
    celsius: float
    bar: float
    rpm: int
    amps: float
    state: str
    door_open: bool


def reading(number: int) -> Reading:
    """Return a noisy reading. The kilns take turns."""
    celsius, bar, amps = (round(mean * random.uniform(0.95, 1.05), 2) for mean in (870, 2, 31))
    return Reading(
        f"kiln-{number % KEYS}", number // 500, celsius, bar, 1400 + number % 97, amps, "firing", False
    )
