"""Property 1: every confirmed reading is handled in time, or is a dead letter,
or is counted as lost with the right reason.
"""

import math
from collections.abc import Iterator
from itertools import pairwise

from testing.tests.life.model.history import (
    ALARMS,
    ARCHIVE,
    EVERYONE,
    FIRST_GATEWAY,
    HANDLERS,
    QUEUE,
    SINKS,
    SUMMARIES,
    DeadLetter,
    History,
    Period,
)
from testing.tests.life.model.violation import CATCH_UP_S, OWN_EVENT_S, RECORD_S, Violation


def check_delivery(history: History) -> Iterator[Violation]:
    for consumer in history.consumers:
        yield from _check_missing(history, consumer)
        yield from _check_delays(history, consumer)
    yield from _check_dead_letters(history)
    if ARCHIVE in history.consumers:
        yield from _check_own_events(history)
    if missing := not_stored(history):
        yield Violation(
            "not stored", "store", f"{len(missing)} confirmed readings, from {missing[0]} to {missing[-1]}"
        )
    for gateway, period in history.sensors.items():
        yield from _check_recording(history, gateway, period)


def owed(history: History, consumer: str) -> dict[int, float]:
    """Return the readings that a consumer has to handle, with the time at which each was confirmed."""
    confirmed: dict[int, float] = {}
    begun_at = _begun_at(history, consumer)
    for number, reading in history.readings.items():
        lost_at = history.outbox_lost_at.get(reading.gateway)
        if begun_at and lost_at is not None and history.store_damaged_at:
            # Nobody can store it again.
            continue
        only_the_broker_counts = lost_at is not None and reading.at <= lost_at
        confirmed_at = reading.durable_at if only_the_broker_counts else reading.queued_at
        if confirmed_at is not None and reading.at < history.retired_at.get(reading.gateway, math.inf):
            confirmed[number] = max(confirmed_at, begun_at)
    if consumer != ALARMS:
        return confirmed
    # Only some versions of the program have this output.
    alarming = {row.reading for row in history.handled if row.consumer == SUMMARIES and row.has_alarms}
    return {number: at for number, at in confirmed.items() if number in alarming}


def _begun_at(history: History, consumer: str) -> float:
    """Return when a consumer last had to begin at the first reading."""
    commands = history.commands_for(consumer, "add")
    # A pipeline repeats no result.
    if consumer in (*HANDLERS, *SINKS):
        commands = history.commands_for(consumer, "add", "seek")
    return max((command.at for command in commands if command.is_confirmed), default=0.0)


def _is_redriven(history: History, letter: DeadLetter) -> bool:
    commands = history.commands_for(letter.consumer, "redrive", "discard")
    return next((command.action for command in commands if command.at >= letter.at), None) == "redrive"


def unexplained(history: History, consumer: str) -> dict[int, float]:
    """Return those of the owed readings that are not handled, not dead letters,
    and not rightly counted as lost.
    """
    begun_at = _begun_at(history, consumer)
    done = {row.reading for row in history.handled if row.consumer == consumer and row.at >= begun_at}
    letters = [letter for letter in history.dead_letters if letter.consumer == consumer]
    done |= {letter.reading for letter in letters if not _is_redriven(history, letter)}
    missing = {number: at for number, at in owed(history, consumer).items() if number not in done}
    expired = [number for number in missing if _may_have_expired(history, number)]
    for number in expired[: history.counted(consumer, "expired")]:
        del missing[number]
    return missing


def not_stored(history: History) -> list[int]:
    """Return the confirmed readings that a new reader would not get,
    although their gateway could refill the store.
    """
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
    if history.now - history.readings[number].at > history.retention_s:
        return True
    return history.retention_events is not None and max(history.readings) - number >= history.retention_events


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
    redriven_at = max((command.at for command in history.commands_for(consumer, "redrive")), default=0.0)
    for failure in history.failed:
        if failure.consumer == consumer and failure.reading in confirmed:
            confirmed[failure.reading] = max(failure.at, redriven_at)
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
        if not history.readings[letter.reading].usable:
            continue
        if (letter.consumer, letter.reading) not in failed:
            detail = f"nothing raised for reading {letter.reading}; the reason is {letter.reason!r}"
            yield Violation("healthy dead letter", letter.consumer, detail)
        elif not history.may_be_given_up(letter.consumer, letter.reading):
            yield Violation("given up early", letter.consumer, f"reading {letter.reading} had retries left")


def _check_own_events(history: History) -> Iterator[Violation]:
    """A sink of its own node's events needs neither broker nor voter."""
    written = {row.reading: row.at for row in reversed(history.handled) if row.consumer == ARCHIVE}
    for number, at in owed(history, ARCHIVE).items():
        due_at = at + OWN_EVENT_S
        if history.readings[number].gateway != FIRST_GATEWAY or written.get(number, history.now) <= due_at:
            continue
        if not any(
            (
                trouble.only == ARCHIVE
                and trouble.begin < due_at
                and at < history.deadline(trouble.end, CATCH_UP_S)
            )
            or (
                {FIRST_GATEWAY, EVERYONE} & set(trouble.halts)
                and trouble.begin < due_at
                and at <= trouble.end
            )
            for trouble in history.troubles
        ):
            yield Violation("own event waited", ARCHIVE, f"reading {number} was on the disk at {at:.0f} s")
            return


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
