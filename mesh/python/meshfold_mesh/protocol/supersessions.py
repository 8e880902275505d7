"""The records that say which results a rewind has superseded.

The incarnations of a task begin with its **state id**, which changes with each rewind. So the producer and
the state id name the results of one state, whichever node has stored them, when, and how often. Only the
voters create these records, and only for a rewind that an operator has requested. Those of a mirror are
copied from the route statements of its site.
"""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from meshfold_mesh.protocol.call import Count, Record
from meshfold_mesh.protocol.field_types import INT64_MAX, ElectionName, Int64, Name

__all__ = (
    "ALL_TIMES",
    "DOWNSTREAM_SHOWN_MAX",
    "NEVER",
    "STATE_ID_BYTES",
    "Downstream",
    "DownstreamConsumer",
    "Limitation",
    "Recomputing",
    "Supersession",
    "Supersessions",
)

STATE_ID_BYTES: Final = 3
#: The event times from which on all results are meant, and none.
ALL_TIMES: Final = -INT64_MAX - 1
NEVER: Final = INT64_MAX
DOWNSTREAM_SHOWN_MAX: Final = 200

#: Why a rewind cannot correct a consumer downstream.
Limitation: TypeAlias = Literal[
    "actors", "live_inputs", "store_order", "side_effects", "permission", "pending", "cycle", "expired_table"
]


class Supersession(Record, frozen=True, array_like=True):
    """What rewinds have done to the results of one state on one route. Both are event times in ns."""

    #: from this time on, they replace the results of earlier states
    recomputed_ns: Int64 = NEVER
    #: from this time on, the results of a later state replace them
    superseded_ns: Int64 = NEVER

    def merged(self, other: Supersession) -> Supersession:
        """Return the record that has the effects of both."""
        return Supersession(
            min(self.recomputed_ns, other.recomputed_ns), min(self.superseded_ns, other.superseded_ns)
        )


#: By the address of a route, and by producer + state id.
Supersessions: TypeAlias = dict[Name, dict[bytes, Supersession]]
#: The rewinds whose results are not all stored yet. By the address of a route: the producers of the states
#: that they concern. Empty bytes stand for all producers.
Recomputing: TypeAlias = dict[Name, list[bytes]]


class DownstreamConsumer(Record, frozen=True):
    """A consumer that reads the results of a rewind, directly or through other pipelines."""

    name: ElectionName
    #: empty for a consumer with failover
    node: Name
    kind: Name
    #: None if the command corrects it
    limitation: Limitation | None = None
    #: when its newest expired input was stored, if that is after the time of the rewind
    expired_ns: Count = 0


class Downstream(Record, frozen=True):
    """What a rewind affects besides its own consumer."""

    #: each follows those whose results it reads
    consumers: Annotated[list[DownstreamConsumer], msgspec.Meta(max_length=DOWNSTREAM_SHOWN_MAX)] = []
    #: how many more there are, which do not fit or which the sender may not list
    omitted: Count = 0
    #: the linked sites that receive the results. Their operators rewind their own consumers
    sites: Annotated[list[Name], msgspec.Meta(max_length=DOWNSTREAM_SHOWN_MAX)] = []
    #: whether a pipeline that is rewound depends on the order of inputs that may have been refilled
    is_reordered: bool = False
