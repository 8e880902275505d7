"""The queries of `queries.py` with Bytewax, which passes objects on without encoding them."""

import importlib
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from benchmarks.workloads.nexmark.model import LOCAL_STATES, SLIDE_MS, WINDOW_MS, EuroBid, Person, Record

__all__ = ("run",)

# The type checks run without Bytewax.
dataflow, op, windows, testing = (
    importlib.import_module(f"bytewax.{name}")
    for name in ("dataflow", "operators", "operators.windowing", "testing")
)
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_WINDOW: Final = timedelta(milliseconds=WINDOW_MS)
_TUMBLING: Final = windows.TumblingWindower(_WINDOW, _EPOCH)
#: Only the events move its time.
_CLOCK: Final = windows.EventClock(
    lambda record: _EPOCH + timedelta(milliseconds=record.ms),
    timedelta(0),
    now_getter=lambda: _EPOCH,
    to_system_utc=lambda _: None,
)


def _keep_highest(score: Callable[[Any], int]) -> Callable[[list[Any], Any], list[Any]]:
    def step(best: list[Any], candidate: Any) -> list[Any]:
        if not best or score(candidate) > score(best[0]):
            return [candidate]
        return [*best, candidate] if score(candidate) == score(best[0]) else best

    return step


def _by_person(records: Any) -> Any:
    return op.key_on(
        "person", records, lambda record: str(record.id if type(record) is Person else record.seller)
    )


def _local_auctions(records: Any) -> Any:
    def is_wanted(record: Any) -> Any:
        return record.state in LOCAL_STATES if type(record) is Person else record.category == 10

    def join(person: Any, record: Any) -> Any:
        # A person comes before their auctions.
        if type(record) is Person:
            return record, []
        return person, [] if person is None else [(person.name, person.city, person.state, record.id)]

    wanted = op.filter("wanted", records, is_wanted)
    return op.key_rm("results", op.stateful_flat_map("join", _by_person(wanted), join))


def _hot_auctions(bids: Any) -> Any:
    sliding = windows.SlidingWindower(_WINDOW, timedelta(milliseconds=SLIDE_MS), _EPOCH)
    counts = windows.count_window("counts", bids, _CLOCK, sliding, lambda bid: str(bid.auction)).down
    by_window = op.map("by_window", counts, lambda row: (str(row[1][0]), (int(row[0]), row[1][1])))
    leaders = op.fold_final("leaders", by_window, list, _keep_highest(lambda pair: pair[1]))
    return op.flat_map("results", leaders, lambda row: row[1])


def _highest_bids(bids: Any) -> Any:
    together = op.key_on("together", bids, lambda _: "")
    step = _keep_highest(lambda bid: bid.price)
    highest = windows.fold_window("highest", together, _CLOCK, _TUMBLING, list, step, list.__add__).down
    return op.flat_map("results", highest, lambda row: row[1][1])


def _new_sellers(records: Any) -> Any:
    def sellers(row: Any) -> Any:
        first, *others = row[1][1]
        return [(first.id, first.name)] if type(first) is Person and others else []

    groups = windows.collect_window("groups", _by_person(records), _CLOCK, _TUMBLING).down
    return op.flat_map("results", groups, sellers)


def _sessions(bids: Any) -> Any:
    sessions = windows.SessionWindower(_WINDOW - timedelta(microseconds=1))
    counts = windows.count_window("counts", bids, _CLOCK, sessions, lambda bid: str(bid.bidder)).down
    return op.map("results", counts, lambda row: (int(row[0]), row[1][1]))


_QUERIES: Final[dict[str, Callable[[Any], Any]]] = {
    "q0": lambda bids: bids,
    "q1": lambda bids: op.map(
        "euros", bids, lambda bid: EuroBid(bid.auction, bid.bidder, bid.price * 0.908, bid.ms, bid.extra)
    ),
    "q2": lambda bids: op.filter_map(
        "some", bids, lambda bid: None if bid.auction % 123 else (bid.auction, bid.price)
    ),
    "q3": _local_auctions,
    "q5": _hot_auctions,
    "q7": _highest_bids,
    "q8": _new_sellers,
    "q11": _sessions,
}


def run(query: str, records: Sequence[Record]) -> list[object]:
    """Return the results of a query."""
    flow = dataflow.Dataflow("nexmark")
    results: list[object] = []
    source = op.input("records", flow, testing.TestingSource(records, 1000))
    op.output("sink", _QUERIES[query](source), testing.TestingSink(results))
    testing.run_main(flow)
    return results
