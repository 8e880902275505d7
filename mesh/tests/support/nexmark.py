"""The Nexmark benchmark: an auction site, ten queries as pipelines, and the same in SQL,
which decides what is right.
"""

import json
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, fields
from typing import Any, Final

import duckdb

from meshfold.core import (
    Event,
    Expr,
    Graph,
    KeyState,
    Pipeline,
    Route,
    Schema,
    count,
    event_time,
    field,
    max_by,
    mean,
    route,
    top,
    value,
)

MS: Final = 10**6
WINDOW_MS: Final = 10_000
SLIDE_MS: Final = 2_000
AUCTION_MS_MAX: Final = 6_000


@dataclass(frozen=True)
class Person:
    id: int
    name: str
    state: str
    ms: int


@dataclass(frozen=True)
class Auction:
    id: int
    seller: int
    category: int
    expires: int
    ms: int


@dataclass(frozen=True)
class Bid:
    auction: int
    bidder: int
    price: int
    ms: int


@dataclass(frozen=True)
class Sale:
    seller: int
    category: int
    price: int


Record = Person | Auction | Bid
Row = tuple[Any, ...]
#: The auctions with the most bids, each with their number.
Leaders = list[tuple[str | None, int]]

PERSONS = route("plant", "nexmark", "persons", schema=Schema.of(Person), retention="7d")
AUCTIONS = route("plant", "nexmark", "auctions", schema=Schema.of(Auction), retention="7d")
BIDS = route("plant", "nexmark", "bids", schema=Schema.of(Bid), retention="7d")
INPUTS: Final[dict[type, Route[Any]]] = {Person: PERSONS, Auction: AUCTIONS, Bid: BIDS}


def generate(size: int, seed: int) -> list[Record]:
    """Return so many records in the order of their times.

    A few auctions and people get most bids, and prices repeat.
    """
    dice = random.Random(seed)
    records: list[Record] = []
    made: Counter[type] = Counter()
    ms = 1_700_000_000_000

    def recent(kind: type, spread: int) -> int:
        # It may be one that does not exist yet.
        return max(0, made[kind] + 1 - round(dice.expovariate(1 / spread)))

    for _ in range(size):
        ms += dice.choices([0, 50, 100, 250, WINDOW_MS], [200, 400, 200, 100, 1])[0]
        kind = dice.choices([Person, Auction, Bid], [1, 3, 16])[0]
        number = made[kind]
        made[kind] += 1
        if kind is Person:
            records.append(Person(number, f"person {number}", dice.choice(["CA", "ID", "OR", "WA"]), ms))
        elif kind is Auction:
            expires = ms + 50 * dice.randint(1, AUCTION_MS_MAX // 50)
            records.append(Auction(number, recent(Person, 4), dice.randint(10, 13), expires, ms))
        else:
            records.append(Bid(recent(Auction, 5), recent(Person, 6), 10 * dice.randint(1, 60), ms))
    return records


def next_day(records: Sequence[Record]) -> list[Record]:
    """Return one record for each input that is so late that all windows close.

    Only queries 0 and 1 report one.
    """
    ms = records[-1].ms + 86_400_000
    return [Person(-1, "", "", ms), Auction(-2, -2, 0, ms, ms), Bid(-3, -3, 0, ms)]


def publish(graph: Graph, kind: type, records: Iterable[Record]) -> None:
    """Publish those of one kind."""
    if chosen := [record for record in records if type(record) is kind]:
        graph.publish_many(INPUTS[kind], chosen, times=[record.ms * MS for record in chosen])


def _record_bid(state: KeyState[Sale | None], offer: tuple[Auction, Bid]) -> None:
    auction, bid = offer
    if bid.ms <= auction.expires and (state.value is None or bid.price > state.value.price):
        state.value = Sale(auction.seller, auction.category, bid.price)
        state.set_timer(auction.expires * MS)


def _sell(state: KeyState[Sale | None]) -> Iterator[Sale | None]:
    yield state.value
    state.clear()


def _sales(graph: Graph) -> Pipeline[Sale | None]:
    keys = field("id"), field("auction")
    offers = graph.pipe(AUCTIONS).interval_join(BIDS, after=f"{AUCTION_MS_MAX}ms", key_by=keys)
    return offers.process(_record_bid, None, on_timer=_sell, expire="1m")


def _local_auctions(graph: Graph) -> Pipeline[Row]:
    auctions = graph.pipe(AUCTIONS).filter(field("category") == 10)
    pairs = auctions.interval_join(PERSONS, "3650d", key_by=(field("seller"), field("id")))
    local = pairs.filter(lambda pair: pair[1].state in ("OR", "ID", "CA"))
    return local.map(lambda pair: (pair[1].name, pair[1].state, pair[0].id))


def _hot_auctions(graph: Graph) -> Pipeline[Leaders]:
    counts = (
        graph.pipe(BIDS).key_by(field("auction")).hopping_window("10s", "2s", aggregate=count(), bounds=True)
    )
    leaders = counts.key_by(event_time).tumbling_window("2s", aggregate=top(1, by=field("value"), ties=True))
    return leaders.map(lambda results: [(result.key, result.value) for result in results])


def _new_sellers(graph: Graph) -> Pipeline[Row]:
    pairs = graph.pipe(PERSONS).interval_join(AUCTIONS, "10s", key_by=(field("id"), field("seller")))
    at_once = pairs.filter(_window_of(value[0]["ms"]) == _window_of(value[1]["ms"]))
    once = at_once.tumbling_window("10s", aggregate=max_by(value[1]["id"]))
    return once.map(lambda pair: (pair[0].id, pair[0].name))


def _window_of(ms: Expr) -> Expr:
    return ms // WINDOW_MS


def leaders_of_both(known: Leaders, more: Leaders) -> Leaders:
    """Join the results of query 5 that two partitions have for one window."""
    most = max(bids for _, bids in (*known, *more))
    return [(auction, bids) for auction, bids in (*known, *more) if bids == most]


def _values(events: Sequence[Event[Any]]) -> Iterable[Row]:
    return (
        tuple(vars(event.value).values() if isinstance(event.value, Bid) else event.value) for event in events
    )


def _by_key(events: Sequence[Event[Any]]) -> Iterable[Row]:
    return ((int(event.key or ""), event.value) for event in events)


def _last_leaders(events: Sequence[Event[Any]]) -> Iterable[Row]:
    last = {(event.time + 1) // MS: event.value for event in events}
    return ((end, int(auction), bids) for end, leaders in last.items() for auction, bids in leaders)


@dataclass(frozen=True)
class Query:
    """A pipeline, the type of its results, the key of each input in a partitioned pipeline,
    and its results as rows.
    """

    number: int
    pipeline: Callable[[Graph], Pipeline[Any]]
    result: Any
    keys: dict[Route[Any], Expr]
    sql: str
    rows: Callable[[Sequence[Event[Any]]], Iterable[Row]] = _values

    @property
    def name(self) -> str:
        return f"q{self.number}"

    @property
    def output(self) -> Route[Any]:
        return route(
            "plant", "nexmark", self.name, schema=Schema.of(self.result, name=self.name), retention="7d"
        )

    def install(self, graph: Graph) -> None:
        self.pipeline(graph).into(self.output)


_WINDOW: Final = f"ms // {WINDOW_MS}"
_SALES: Final = """(select auction.id, seller, category, expires, max(price) as price from auction
    join bid on bid.auction = auction.id and bid.ms between auction.ms and expires group by all)"""
_BY_AUCTION: Final[dict[Route[Any], Expr]] = {BIDS: field("auction")}
_BY_SELLER: Final[dict[Route[Any], Expr]] = {AUCTIONS: field("seller"), PERSONS: field("id")}

QUERIES: Final = (
    Query(0, lambda graph: graph.pipe(BIDS), Bid, _BY_AUCTION, "select * from bid"),
    Query(
        1,
        lambda graph: graph.pipe(BIDS).map(lambda bid: (bid.auction, bid.bidder, bid.price * 0.908)),
        tuple[int, int, float],
        _BY_AUCTION,
        "select auction, bidder, price * 0.908::double from bid",
    ),
    Query(
        2,
        lambda graph: (
            graph.pipe(BIDS).filter(field("auction") % 7 == 0).map(lambda bid: (bid.auction, bid.price))
        ),
        tuple[int, int],
        _BY_AUCTION,
        "select auction, price from bid where auction % 7 = 0",
    ),
    Query(
        3,
        _local_auctions,
        tuple[str, str, int],
        _BY_SELLER,
        """select name, state, auction.id from auction join person on seller = person.id
            where category = 10 and state in ('OR', 'ID', 'CA')""",
    ),
    Query(
        4,
        lambda graph: _sales(graph).key_by(field("category")).scan(mean(of=field("price"))),
        float,
        {AUCTIONS: field("category")},
        (
            "select category, avg(price) over (partition by category order by expires,"
            f" id::varchar) from {_SALES}"
        ),
        _by_key,
    ),
    Query(
        5,
        _hot_auctions,
        Leaders,
        _BY_AUCTION,
        f"""select * from (select (ms // {SLIDE_MS} + 1 + later) * {SLIDE_MS} as ends, auction,
            count(*) as bids
            from bid, range({WINDOW_MS // SLIDE_MS}) as steps(later) group by all)
            qualify bids = max(bids) over (partition by ends)""",
        _last_leaders,
    ),
    Query(
        6,
        lambda graph: _sales(graph).key_by(field("seller")).map(mean(10, of=field("price"))),
        float,
        {AUCTIONS: field("seller")},
        f"""select seller, avg(price) over (partition by seller
            order by expires, id::varchar rows 9 preceding)
            from {_SALES}""",
        _by_key,
    ),
    Query(
        7,
        lambda graph: (
            graph.pipe(BIDS)
            .tumbling_window("10s", aggregate=top(1, by=field("price"), ties=True))
            .flat_map(list)
        ),
        Bid,
        {BIDS: _window_of(field("ms"))},
        f"select * from bid qualify price = max(price) over (partition by {_WINDOW})",
    ),
    Query(
        8,
        _new_sellers,
        tuple[int, str],
        _BY_SELLER,
        f"""select distinct people.id, name from (select *, {_WINDOW} as number from person) as people
            join (select *, {_WINDOW} as number from auction) as auctions
            on seller = people.id and people.number = auctions.number""",
    ),
    Query(
        11,
        lambda graph: graph.pipe(BIDS).key_by(field("bidder")).session_window("10s", aggregate=count()),
        int,
        {BIDS: field("bidder")},
        f"""select bidder, count(*) from (select bidder, sum(begins)
            over (partition by bidder order by ms) as session
            from (select *, coalesce(ms - lag(ms) over (partition by bidder order by ms) >= {WINDOW_MS},
                true)::int as begins
            from bid)) group by bidder, session""",
        _by_key,
    ),
)


def counted(rows: Iterable[Row]) -> Counter[Row]:
    """Return how often each row occurs. Floats are rounded."""
    return Counter(tuple(round(part, 6) if isinstance(part, float) else part for part in row) for row in rows)


def expected(records: Sequence[Record]) -> dict[int, Counter[Row]]:
    """Return the rows that DuckDB computes for each query."""
    with duckdb.connect(config={"threads": 1}) as base:
        for kind in INPUTS:
            columns = {part.name: "varchar" if part.type is str else "bigint" for part in fields(kind)}
            rows = json.dumps([vars(record) for record in records if type(record) is kind])
            select = f"select unnest(from_json(?, '{json.dumps([columns])}'), recursive := true)"
            base.execute(f"create table {kind.__name__} as {select}", [rows])
        return {query.number: counted(base.sql(query.sql).fetchall()) for query in QUERIES}
