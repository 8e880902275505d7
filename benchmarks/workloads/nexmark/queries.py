"""Eight queries of Nexmark as pipelines. `with_bytewax.py` has the same."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from benchmarks.workloads.nexmark.model import LOCAL_STATES, WINDOW_MS, Auction, Bid, EuroBid, Person, Record
from meshfold.core import (
    Graph,
    Pipeline,
    Route,
    Schema,
    count,
    event_time,
    expression,
    field,
    max_by,
    route,
    top,
    value,
)

__all__ = ("INPUTS", "QUERIES", "Query")

INPUTS: Final[dict[type, Route[Any]]] = {
    kind: route("site", "nexmark", kind.__name__.lower(), kind, retention="1d")
    for kind in (Person, Auction, Bid)
}
PERSONS, AUCTIONS, BIDS = INPUTS.values()
_LOCALS: Final = route("work/nexmark/locals", Person, layer="internal")
_WITH_KEY: Final = expression("[to_int(key), value]")
#: Records of one round of `publish_many`: a tenth of a second.
_ROUND: Final = 1000


class Query(NamedTuple):
    """A pipeline, the kinds of records that it reads, and the type of its results."""

    name: str
    reads: tuple[type, ...]
    pipeline: Callable[[Graph], Pipeline[Any]]
    result: Any

    @property
    def output(self) -> Route[Any]:
        return route("work", "nexmark", self.name, Schema.of(self.result, name=self.name), retention="1d")

    def install(self, graph: Graph) -> None:
        self.pipeline(graph).into(self.output)

    def calls(self, records: Sequence[Record]) -> Iterator[tuple[Route[Any], list[Record], list[int]]]:
        """Yield the route, the values and the times of each `publish_many`."""
        for first in range(0, len(records), _ROUND):
            for kind in self.reads:
                if some := [record for record in records[first : first + _ROUND] if type(record) is kind]:
                    yield INPUTS[kind], some, [record.ms * 10**6 for record in some]


def _in_euros(graph: Graph) -> Pipeline[Any]:
    return graph.pipe(BIDS).map(
        lambda bid: EuroBid(bid.auction, bid.bidder, bid.price * 0.908, bid.ms, bid.extra)
    )


def _selection(graph: Graph) -> Pipeline[Any]:
    return graph.pipe(BIDS).filter(field("auction") % 123 == 0).map(expression("[auction, price]"))


def _local_auctions(graph: Graph) -> Pipeline[Any]:
    graph.pipe(PERSONS).filter(field("state").one_of(*LOCAL_STATES)).into(_LOCALS)
    auctions = graph.pipe(AUCTIONS).filter(field("category") == 10)
    pairs = auctions.interval_join(_LOCALS, "3650d", key_by=(field("seller"), field("id")))
    return pairs.map(expression("[value[1].name, value[1].city, value[1].state, value[0].id]"))


def _hot_auctions(graph: Graph) -> Pipeline[Any]:
    counts = graph.pipe(BIDS).key_by(field("auction")).hopping_window("10s", "2s", aggregate=count())
    leaders = (
        counts.map(_WITH_KEY)
        .key_by(event_time)
        .tumbling_window("2s", aggregate=top(1, by=value[1], ties=True))
    )
    return leaders.flat_map(list)


def _highest_bids(graph: Graph) -> Pipeline[Any]:
    return (
        graph.pipe(BIDS).tumbling_window("10s", aggregate=top(1, by=field("price"), ties=True)).flat_map(list)
    )


def _new_sellers(graph: Graph) -> Pipeline[Any]:
    pairs = graph.pipe(PERSONS).interval_join(AUCTIONS, "10s", key_by=(field("id"), field("seller")))
    together = pairs.filter(value[0]["ms"] // WINDOW_MS == value[1]["ms"] // WINDOW_MS)
    once = together.tumbling_window("10s", aggregate=max_by(value[1]["id"]))
    return once.map(expression("[value[0].id, value[0].name]"))


def _sessions(graph: Graph) -> Pipeline[Any]:
    return graph.pipe(BIDS).key_by(field("bidder")).session_window("10s", aggregate=count()).map(_WITH_KEY)


QUERIES: Final = (
    Query("q0", (Bid,), lambda graph: graph.pipe(BIDS), Bid),
    Query("q1", (Bid,), _in_euros, EuroBid),
    Query("q2", (Bid,), _selection, tuple[int, int]),
    Query("q3", (Person, Auction), _local_auctions, tuple[str, str, str, int]),
    Query("q5", (Bid,), _hot_auctions, tuple[int, int]),
    Query("q7", (Bid,), _highest_bids, Bid),
    Query("q8", (Person, Auction), _new_sellers, tuple[int, str]),
    Query("q11", (Bid,), _sessions, tuple[int, int]),
)
