"""The query with which a source claims the keys of its readings, so that no other node mixes in its own."""

import hashlib
from typing import Annotated, Final

import msgspec

from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.access import Access, OnRoutes
from meshfold_mesh.protocol.call import Call, ChangeRequest, Record
from meshfold_mesh.protocol.field_types import Name
from meshfold_mesh.protocol.paging import RouteName

__all__ = ("CLAIMED_KEYS_MAX", "DIGEST_BYTES", "SOURCE_CLAIM", "ClaimKeys", "TakenKeys", "key_digest")

#: The keys that one run of a source claims. Later ones are not compared.
CLAIMED_KEYS_MAX: Final = 4096
DIGEST_BYTES: Final = 6

_Digest = Annotated[bytes, msgspec.Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]


def key_digest(key: str) -> bytes:
    """Return what stands for a key at the voters."""
    return hashlib.blake2b(key.encode(), digest_size=DIGEST_BYTES).digest()


class ClaimKeys(ChangeRequest, frozen=True):
    """The query `source_claim`."""

    route: RouteName
    source: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9_-]{1,64}\Z")]
    failover: bool
    #: the run of its node
    incarnation: Annotated[bytes, msgspec.Meta(max_length=8)]
    keys: Annotated[list[_Digest], msgspec.Meta(max_length=CLAIMED_KEYS_MAX)]


class TakenKeys(Record, frozen=True):
    """The keys of the query that belong to others, by the node that has them."""

    by_node: dict[Name, list[_Digest]]


SOURCE_CLAIM: Final = Call(
    "source_claim",
    ClaimKeys,
    TakenKeys,
    answered_by="leader",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=True,
    request_since=5,
    response_since=5,
    access=Access(OnRoutes(Action.OWN, "route"), scope="The keys are recorded under the sender's name"),
)
