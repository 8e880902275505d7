"""The records that say which results a rewind of release 0.5 or earlier has superseded. Readers honour them.

The incarnations of a task begin with its **state id**, which changes with each rewind. So the producer and
the state id name the results of one state, whichever node has stored them, when, and how often. The records
of a mirror are copied from the route statements of its site.
"""

from typing import Final, Literal, TypeAlias

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.field_types import INT64_MAX, Int64, Name

__all__ = (
    "ALL_TIMES",
    "NEVER",
    "STATE_ID_BYTES",
    "Limitation",
    "Supersession",
    "Supersessions",
)

STATE_ID_BYTES: Final = 3
#: The event times from which on all results are meant, and none.
ALL_TIMES: Final = -INT64_MAX - 1
NEVER: Final = INT64_MAX

#: Why a consumer cannot follow a correction. A task reports only `actors`, `live_inputs` and `side_effects`.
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
