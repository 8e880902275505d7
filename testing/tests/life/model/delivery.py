"""Property 1: every confirmed reading is handled in time, or is a dead letter, or is counted as lost with the right reason."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import pairwise

from testing.tests.life.model.history import ALARMS, EVERYONE, QUEUE, SUMMARIES, History, Period
from testing.tests.life.model.violation import CATCH_UP_S, RECORD_S, Violation


def check_delivery(history: History) -> Iterator[Violation]:
    for consumer in history.consumers:
        yield from _check_missing(history, consumer)
        yield from _check_delays(history, consumer)
    yield from _check_dead_letters(history)
    if missing := not_stored(history):
        yield Violation(
            "not stored", "store", f"{len(missing)} confirmed readings, from {missing[0]} to {missing[-1]}"
        )
    for gateway, period in history.sensors.items():
        yield from _check_recording(history, gateway, period)


def owed(history: History, consumer: str) -> dict[int, float]:
    """Return the readings that a consumer has to handle, with the time at which each was confirmed."""
    confirmed: dict[int, float] = {}
    for number, reading in history.readings.items():
        lost_at = history.outbox_lost_at.get(reading.gateway)
        only_the_broker_counts = lost_at is not None and reading.at <= lost_at
        confirmed_at = reading.durable_at if only_the_broker_counts else reading.queued_at
        if confirmed_at is not None and reading.at < history.retired_at.get(reading.gateway, math.inf):
            confirmed[number] = confirmed_at
    if consumer != ALARMS:
        return confirmed
    # Only some versions of the program have this output.
    alarming = {row.reading for row in history.handled if row.consumer == SUMMARIES and row.has_alarms}
    return {number: at for number, at in confirmed.items() if number in alarming}


def unexplained(history: History, consumer: str) -> dict[int, float]:
    """Return those of the owed readings that are not handled, not dead letters, and not rightly counted as lost."""
    done = {row.reading for row in history.handled if row.consumer == consumer}
    done |= {letter.reading for letter in history.dead_letters if letter.consumer == consumer}
    missing = {number: at for number, at in owed(history, consumer).items() if number not in done}
    expired = [number for number in missing if _may_have_expired(history, number)]
    for number in expired[: history.counted(consumer, "expired")]:
        del missing[number]
    return missing


def not_stored(history: History) -> list[int]:
    """Return the confirmed readings that a new reader would not get, although their gateway could refill the store."""
    if history.stored is None:
        return []
    return [
        number
        for number, reading in history.readings.items()
        if reading.queued_at is not None
        and number not in history.stored
        and reading.gateway not in history.outbox_lost_at
        and not _may_have_expired(history, number)
    ]


def _may_have_expired(history: History, number: int) -> bool:
    if history.now - history.readings[number].at > history.keep_s:
        return True
    return history.keep_events is not None and max(history.readings) - number >= history.keep_events


def _check_missing(history: History, consumer: str) -> Iterator[Violation]:
    missing = unexplained(history, consumer)
    overdue = [number for number, at in missing.items() if history.deadline(at, CATCH_UP_S) < history.now]
    if not overdue:
        return
    counters = [counts for (name, _), counts in history.losses.items() if name == consumer and counts]
    detail = f"{len(overdue)} confirmed readings, from {overdue[0]} to {overdue[-1]}; it counts {counters}"
    if all(_may_have_expired(history, number) for number in overdue):
        yield Violation("loss not counted", consumer, detail)
    elif sum(sum(counts.values()) for counts in counters) >= len(overdue):
        yield Violation("lost for a wrong reason", consumer, detail)
    else:
        yield Violation("not handled", consumer, detail)


def _check_delays(history: History, consumer: str) -> Iterator[Violation]:
    confirmed = owed(history, consumer)
    for failure in history.failed:
        if failure.consumer == consumer and failure.reading in confirmed:
            confirmed[failure.reading] = failure.at
            if consumer == QUEUE:
                # A job in its backoff holds up the later jobs of its key.
                kiln = history.readings[failure.reading].kiln
                for number in confirmed:
                    if number > failure.reading and history.readings[number].kiln == kiln:
                        confirmed[number] = max(confirmed[number], failure.at)
    for row in history.handled:
        at = confirmed.pop(row.reading, None) if row.consumer == consumer else None
        if at is not None and row.at > history.deadline(at, CATCH_UP_S):
            yield Violation("handled late", consumer, f"reading {row.reading} took {row.at - at:.0f} s")
            return


def _check_dead_letters(history: History) -> Iterator[Violation]:
    failed = {(failure.consumer, failure.reading) for failure in history.failed}
    for letter in history.dead_letters:
        if (letter.consumer, letter.reading) not in failed and history.readings[letter.reading].usable:
            detail = f"nothing raised for reading {letter.reading}; the reason is {letter.reason!r}"
            yield Violation("healthy dead letter", letter.consumer, detail)


def _check_recording(history: History, gateway: str, sensor: Period) -> Iterator[Violation]:
    end = min(sensor.end, history.now)
    halts = [trouble for trouble in history.troubles if {gateway, EVERYONE} & set(trouble.halts)]
    marks = [reading.queued_at for reading in history.readings.values() if reading.gateway == gateway]
    marks += [at for trouble in halts for at in (trouble.begin, trouble.end)]
    times = sorted(at for at in marks if at is not None and sensor.begin < at < end)
    for before, after in pairwise([sensor.begin, *times, end]):
        halted = any(trouble.begin <= before and after <= trouble.end for trouble in halts)
        if after - before > RECORD_S and not halted:
            yield Violation(
                "not recorded", gateway, f"no reading reached its disk from {before:.0f} s to {after:.0f} s"
            )
