"""Property 5: once faults stop, everything catches up, and no file, table or list keeps growing."""

from collections.abc import Iterator
from typing import Final

from testing.tests.life.model.delivery import unexplained
from testing.tests.life.model.history import History
from testing.tests.life.model.violation import CATCH_UP_S, Violation

#: A size keeps growing if it has reached a new maximum in each of so many repetitions, up to the last one.
REPETITIONS: Final = 3


def check_recovery(history: History) -> Iterator[Violation]:
    if history.now > history.calm_since + CATCH_UP_S:
        for part in _idle(history):
            yield Violation(
                "not working again", part, f"since the last trouble ended at {history.calm_since:.0f} s"
            )
    for repeated, measures in history.sizes.items():
        for name, sizes in growing(measures).items():
            yield Violation("keeps growing", name, f"{sizes} with {repeated}")


def growing(measures: list[dict[str, int]]) -> dict[str, list[int]]:
    """Return the sizes of all that keeps growing."""
    if len(measures) <= REPETITIONS:
        return {}
    series = {name: [measure.get(name, 0) for measure in measures] for name in measures[-1]}
    last = range(-REPETITIONS, 0)
    return {name: sizes for name, sizes in series.items() if all(sizes[at] > max(sizes[:at]) for at in last)}


def behind(history: History) -> list[str]:
    """Return the parts that have not worked since the last trouble,
    or have not caught up with what came before.
    """
    firsts = _first_confirmed(history)
    # A sensor that has stopped adds nothing more, so all its readings count.
    running = {gateway for gateway, sensor in history.sensors.items() if sensor.end > history.now}
    parts = _idle(history)
    for consumer in history.consumers:
        for number in unexplained(history, consumer):
            gateway = history.readings[number].gateway
            if gateway not in running or number <= firsts.get(gateway, number):
                parts.append(consumer)
                break
    return parts


def _first_confirmed(history: History) -> dict[str, int]:
    """Return the first reading of each gateway that was published since the last trouble,
    and has reached the broker.
    """
    calm_since = history.calm_since
    firsts: dict[str, int] = {}
    for number, reading in history.readings.items():
        if reading.at >= calm_since and reading.durable_at is not None:
            firsts.setdefault(reading.gateway, number)
    return firsts


def _idle(history: History) -> list[str]:
    calm_since = history.calm_since
    firsts = _first_confirmed(history)
    parts = [
        gateway
        for gateway, sensor in history.sensors.items()
        if sensor.end > calm_since and gateway not in firsts
    ]
    if history.has_setpoint and not any(write.at >= calm_since for write in history.writes):
        parts.append("setpoint")
    return parts
