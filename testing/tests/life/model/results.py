"""Property 2: the results equal those of plain Python on the readings that were handled."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from testing.tests.life.model.history import (
    AT_GATEWAY,
    BALANCE,
    FILE,
    FIRST_GATEWAY,
    HANDLERS,
    PIPELINE,
    QUEUE,
    SINKS,
    SUMMARIES,
    TOTALS,
    Handled,
    History,
)
from testing.tests.life.model.violation import CATCH_UP_S, SAVE_S, Violation

WINDOW: Final = 3
#: The consumers whose result is the sum of all weights of a kiln so far.
_SUMMING: Final = (TOTALS, PIPELINE, FILE, BALANCE)
#: The consumers whose results are recorded with their taints.
_MARKING: Final = (TOTALS, PIPELINE, BALANCE, SUMMARIES)
#: Stands for the result of a window that has failed.
_SKIPPED: Final = -1


def check_results(history: History) -> Iterator[Violation]:
    for consumer in history.consumers:
        rows = [row for row in history.handled if row.consumer == consumer]
        if invented := [row.reading for row in rows if row.reading not in history.readings]:
            yield Violation("invented", consumer, f"nobody has published reading {invented[0]}")
            continue
        if history.store_damaged_at and history.counted(consumer, "lost_commits"):
            # Both copies of its state were lost, and it has said so.
            continue
        if consumer in HANDLERS:
            yield from _check_repeats(history, consumer, rows)
            rows = list(dict.fromkeys(row._replace(at=0.0) for row in rows))
        elif consumer not in SINKS:
            rows = _as_computed(rows)
        if consumer in _MARKING:
            yield from _check_recomputed(history, consumer, rows)
        if history.commands_for(consumer, "rewind"):
            rows = [row for row in rows if not row.is_recomputed]
        yield from _check_joins(history, consumer, rows)
        for one_pass in _passes(history, consumer, rows):
            yield from _check_once(consumer, one_pass)
            yield from _check_pass(history, consumer, one_pass)


def _check_recomputed(history: History, consumer: str, rows: list[Handled]) -> Iterator[Violation]:
    """Only marked results repeat a reading. A rewind changes only results from its time on."""
    first = [row for row in rows if not row.is_recomputed]
    if history.commands_for(consumer, "seek"):
        yield from _check_once(consumer, first)
        return
    rewinds = history.commands_for(consumer, "rewind")
    grams = {row.reading: row.grams for row in first}
    # Own readings and those in a refilled store can be replayed in another order.
    has_same_order = consumer != PIPELINE and not history.store_damaged_at
    # A rewind that `status` suggests is meant to change results.
    has_same_order = has_same_order and not any(rewind.is_advised for rewind in rewinds)
    again = [row for row in rows if row.is_recomputed]
    for row in again:
        if all(row.time_ns < rewind.time_ns for rewind in rewinds):
            yield Violation("two results", consumer, f"no rewind covers reading {row.reading}")
        elif has_same_order and grams.get(row.reading, row.grams) != row.grams:
            yield Violation("wrong result", consumer, f"reading {row.reading} was recomputed as {row.grams}")


def _passes(history: History, consumer: str, rows: list[Handled]) -> list[list[Handled]]:
    """Split rows by their kilns, and where a rewind has made the consumer begin again."""
    seeks = len(history.commands_for(consumer, "seek"))
    by_kiln: dict[str, list[list[Handled]]] = defaultdict(lambda: [[]])
    for row in rows:
        reading = history.readings[row.reading]
        passes = by_kiln[reading.kiln]
        if len(passes) <= seeks and passes[-1]:
            is_first = consumer in _SUMMING and row.grams == reading.grams
            if is_first or any(row.reading == earlier.reading for earlier in passes[-1]):
                passes.append([])
        passes[-1].append(row)
    return [one_pass for passes in by_kiln.values() for one_pass in passes]


def _check_pass(history: History, consumer: str, rows: list[Handled]) -> list[Violation]:
    """A window keeps a reading whose result has failed. The rows are right if it fits in anywhere."""
    kiln = history.readings[rows[0].reading].kiln
    skipped = {
        letter.reading
        for letter in history.dead_letters
        if letter.is_result and letter.consumer == consumer and history.readings[letter.reading].kiln == kiln
    }
    orders = [rows]
    for number in sorted(skipped - {row.reading for row in rows}):
        row = Handled(0.0, consumer, number, _SKIPPED)
        orders = [[*order[:at], row, *order[at:]] for order in orders for at in range(len(order) + 1)]
    verdicts = (
        [*_check_values(history, consumer, order), *_check_order(history, consumer, order)]
        for order in orders
    )
    return min(verdicts, key=len)


def _as_computed(rows: list[Handled]) -> list[Handled]:
    """Leave out repeated deliveries, and put the rows of each source into the order of their numbers."""
    distinct = {row._replace(at=0.0): None for row in rows}
    by_source: dict[str, list[Handled]] = defaultdict(list)
    for row in sorted(distinct, key=lambda row: row.seq, reverse=True):
        by_source[row.source].append(row)
    return [by_source[row.source].pop() for row in distinct]


def _expected(consumer: str, revision: int, so_far: list[int]) -> int:
    """Return the result for the last of the weights of one kiln."""
    if consumer == SUMMARIES:
        return sum(so_far[-WINDOW:]) if revision == 1 else max(so_far[-WINDOW:])
    if consumer in _SUMMING:
        return sum(so_far)
    return so_far[-1]


def _check_values(history: History, consumer: str, rows: list[Handled]) -> Iterator[Violation]:
    weights: list[int] = []
    for row in rows:
        weights.append(history.readings[row.reading].grams)
        expected = _expected(consumer, row.revision, weights)
        if row.grams not in (expected, _SKIPPED):
            yield Violation(
                "wrong result", consumer, f"{row.grams} for reading {row.reading}, and not {expected}"
            )
            return


def _check_joins(history: History, consumer: str, rows: list[Handled]) -> Iterator[Violation]:
    """A reading meets the limit for its event time that was stored when it was published, or a later one."""
    for row in rows:
        if row.limit is None:
            continue
        published_at = history.readings[row.reading].at
        stored = [
            (limit.time_ns, limit.grams)
            for limit in history.limits
            if limit.durable_at is not None
            and limit.durable_at < published_at
            and limit.time_ns <= row.time_ns
            # After a wipe, producers store their events again in any order.
            and not any(limit.at < wiped_at for wiped_at in history.store_damaged_at)
        ]
        _, lowest = max(stored, default=(0, 0))
        allowed = [grams for grams in (0, *(limit.grams for limit in history.limits)) if grams >= lowest]
        if row.limit not in allowed:
            yield Violation(
                "wrong join", consumer, f"reading {row.reading} met {row.limit}, and none of {allowed}"
            )
            return


def _check_once(consumer: str, rows: list[Handled]) -> Iterator[Violation]:
    seen: set[int] = set()
    for row in rows:
        if row.reading in seen:
            yield Violation("two results", consumer, f"for reading {row.reading}")
            return
        seen.add(row.reading)


def _check_repeats(history: History, consumer: str, rows: list[Handled]) -> Iterator[Violation]:
    """A handler gets a reading again only if a fault may have kept it from saving its offset.

    That of another consumer is none.
    """
    if history.commands_for(consumer, "seek"):
        return
    troubles = [trouble for trouble in history.troubles if trouble.only in (None, consumer)]
    handled_at: dict[int, float] = {}
    for row in rows:
        at = handled_at.get(row.reading)
        if at is not None and not any(
            trouble.begin - SAVE_S <= at <= trouble.end + CATCH_UP_S for trouble in troubles
        ):
            yield Violation(
                "repeated", consumer, f"reading {row.reading} at {at:.1f} s and at {row.at:.1f} s"
            )
            return
        handled_at[row.reading] = row.at


def _check_order(history: History, consumer: str, rows: list[Handled]) -> Iterator[Violation]:
    if consumer == QUEUE:
        return
    was_redriven = bool(history.commands_for(consumer, "redrive"))
    last: dict[str, int] = {}
    for row in rows:
        gateway = history.readings[row.reading].gateway
        is_own = consumer == FILE or (consumer in AT_GATEWAY and gateway == FIRST_GATEWAY)
        if history.store_damaged_at and not is_own:
            # What is stored again comes after later readings.
            continue
        if row.reading >= last.get(gateway, 0):
            last[gateway] = row.reading
        elif not (
            (was_redriven or _follows_trouble(history, row))
            and _may_have_been_dead(history, consumer, row.reading)
        ):
            yield Violation("out of order", consumer, f"reading {row.reading} came after {last[gateway]}")
            return


def _follows_trouble(history: History, row: Handled) -> bool:
    """An event whose dead letter was in no checkpoint is delivered again."""
    return any(
        trouble.only in (None, row.consumer) and trouble.begin <= row.at <= trouble.end + CATCH_UP_S
        for trouble in history.troubles
    )


def _may_have_been_dead(history: History, consumer: str, number: int) -> bool:
    return history.may_be_given_up(consumer, number) or not history.readings[number].usable
