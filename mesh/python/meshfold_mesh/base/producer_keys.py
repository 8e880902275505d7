"""The keys under which readers track producers. Only this module knows their layout.

Routes, producers, incarnations, groups and nodes each have a tag of 8 bytes, and a key joins several of them:

| type          | tags                           | identifies                                 |
|---------------|--------------------------------|--------------------------------------------|
| `ProducerKey` | route, producer                | a producer on one route                    |
| `RunKey`      | producer, incarnation          | one run of a producer                      |
| `SourceKey`   | route, producer, incarnation   | one run on one route: a series of numbers  |
| `SeedKey`     | seed, and group if it has one  | a `ProducerId`, whatever its incarnation   |
| `MemberKey`   | group, node                    | the node that signs for a producer group   |

>>> source = source_key(b"route...", run_key(b"producer", b"run 1..."))
>>> route_of(source), producer_of(source), incarnation_of(source)
(b'route...', b'producer', b'run 1...')
>>> producer_key_of(source) == producer_key(b"route...", b"producer")
True

At run time a key is `bytes`, and checkpoints store it as that. A reader needs several keys for each frame, so
most functions here are those of `operator`, which cost no Python call.
"""

from collections.abc import Callable
from operator import concat, itemgetter
from typing import Final, NewType, cast

__all__ = (
    "EARLIER_RUNS",
    "PRODUCER_PREFIX",
    "ROUTE_PREFIX",
    "TIMES",
    "MemberKey",
    "ProducerKey",
    "RunKey",
    "SeedKey",
    "SourceKey",
    "group_of",
    "incarnation_of",
    "member_key",
    "producer_key",
    "producer_key_of",
    "producer_of",
    "route_of",
    "run_key",
    "run_of",
    "seed_key",
    "source_key",
    "subject_of",
    "tags_of",
)

ProducerKey = NewType("ProducerKey", bytes)
RunKey = NewType("RunKey", bytes)
SourceKey = NewType("SourceKey", bytes)
SeedKey = NewType("SeedKey", bytes)
MemberKey = NewType("MemberKey", bytes)

#: The lengths of the prefixes that the keys of one route, and the sources of one producer, have in common.
ROUTE_PREFIX: Final = 8
PRODUCER_PREFIX: Final = 16

# Two kinds of source hold ranges of stamps instead of sequence numbers. Their keys have one of these markers
# in place of the producer, and the tag of a node or a producer in place of the incarnation.
#: The stamps of one node's frames that have a producer id.
TIMES: Final = b"times of"
#: The stamps of one producer's earlier runs, whose sequence numbers were evicted.
EARLIER_RUNS: Final = b"runs of "

#: Join a route tag and a producer.
producer_key: Final = cast("Callable[[bytes, bytes], ProducerKey]", concat)
#: Join a producer and an incarnation.
run_key: Final = cast("Callable[[bytes, bytes], RunKey]", concat)
#: Join a route tag and a run.
source_key: Final = cast("Callable[[bytes, RunKey], SourceKey]", concat)
#: Join a seed and a group, which may be empty.
seed_key: Final = cast("Callable[[bytes, bytes], SeedKey]", concat)
#: Join a group and the tag of a node.
member_key: Final = cast("Callable[[bytes, bytes], MemberKey]", concat)

# Each of these returns one part of a key.
route_of: Final = cast("Callable[[ProducerKey | SourceKey], bytes]", itemgetter(slice(8)))
producer_of: Final = cast("Callable[[ProducerKey | SourceKey], bytes]", itemgetter(slice(8, 16)))
incarnation_of: Final = cast("Callable[[SourceKey], bytes]", itemgetter(slice(16, None)))
producer_key_of: Final = cast("Callable[[SourceKey], ProducerKey]", itemgetter(slice(16)))
run_of: Final = cast("Callable[[SourceKey], RunKey]", itemgetter(slice(8, None)))
group_of: Final = cast("Callable[[SeedKey], bytes]", itemgetter(slice(8, None)))
#: Return the node or the producer whose stamps a source with `TIMES` or `EARLIER_RUNS` holds.
subject_of: Final = incarnation_of


def tags_of(key: RunKey | SeedKey | MemberKey) -> tuple[bytes, bytes]:
    """Return the two tags that were joined."""
    return key[:8], key[8:]
