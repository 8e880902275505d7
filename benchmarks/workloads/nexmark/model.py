"""The events of an auction site, after Tucker, Tufte, Papadimos and Maier, "NEXMark" (2002), with the
proportions of Apache Beam.

Of 50 events one is a person, three are auctions, and the others bids. They have about 200, 500 and 100 bytes,
and 10,000 happen in a second. Half of the bids are for a hot auction, and three quarters of bids and auctions
come from a hot person.
"""

import random
from dataclasses import dataclass
from typing import Final, TypeAlias

__all__ = (
    "LOCAL_STATES",
    "SLIDE_MS",
    "WINDOW_MS",
    "Auction",
    "Bid",
    "EuroBid",
    "Person",
    "Record",
    "generate",
)

WINDOW_MS: Final = 10_000
SLIDE_MS: Final = 2_000
LOCAL_STATES: Final = ("CA", "ID", "OR")
_STATES: Final = (*LOCAL_STATES, "AZ", "WA", "WY")
_FIRST_MS: Final = 1_700_000_000_000
#: Events refer to so many of the newest auctions and people. One of every hundred is hot.
_OPEN_AUCTIONS: Final = 100
_ACTIVE_PEOPLE: Final = 1000
_HOT_EVERY: Final = 100


@dataclass
class Person:
    id: int
    name: str
    city: str
    state: str
    ms: int
    extra: str


@dataclass
class Auction:
    id: int
    seller: int
    category: int
    reserve: int
    ms: int
    extra: str


@dataclass
class Bid:
    auction: int
    bidder: int
    price: int
    ms: int
    extra: str


@dataclass
class EuroBid:
    auction: int
    bidder: int
    price: float
    ms: int
    extra: str


Record: TypeAlias = Person | Auction | Bid


def generate(count: int) -> list[Record]:
    """Return so many events in the order of their times, always the same ones."""
    dice = random.Random(1)

    def pick(newest: int, among: int, hot_part: float) -> int:
        if dice.random() < hot_part:
            return newest // _HOT_EVERY * _HOT_EVERY
        return dice.randint(max(0, newest - among), newest)

    def padding(size: int) -> str:
        return dice.randbytes(size // 2).hex()

    records: list[Record] = []
    for number in range(count):
        person, place = divmod(number, 50)
        auction = 3 * person + min(place, 3) - 1
        ms = _FIRST_MS + number // 10
        price = round(100 * 10 ** dice.uniform(0, 6))
        somebody = pick(person, _ACTIVE_PEOPLE, 0.75)
        if place == 0:
            records.append(
                Person(
                    person, f"person {person}", f"city {person % 10}", dice.choice(_STATES), ms, padding(110)
                )
            )
        elif place <= 3:
            records.append(Auction(auction, somebody, dice.randint(10, 14), price, ms, padding(420)))
        else:
            records.append(Bid(pick(auction, _OPEN_AUCTIONS, 0.5), somebody, price, ms, padding(30)))
    return records
