"""Calls with which a member fetches its keys, grants and login from the voters or through a contact."""

from typing import Annotated, Final

import msgspec

from meshfold_core.record_codec import Codec
from meshfold_mesh.protocol.access import Access, HoldsAnyGrant, Voter
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record
from meshfold_mesh.protocol.paging import RouteName

__all__ = (
    "CHALLENGE",
    "GRANTED",
    "KEYS",
    "KEYS_OF",
    "NAMED_ROUTES_MAX",
    "RELAY_KEYS",
    "SHREDDED",
    "Challenge",
    "ErasureStatus",
    "FetchKeys",
    "KeyDelivery",
    "KeysOf",
    "MemberKeys",
    "ProofOfPossession",
    "RelayKeys",
    "ShreddedEpoch",
)

#: The maximum routes whose keys a node may request by name in one query.
NAMED_ROUTES_MAX: Final = 512
_SIGNED: Final = Codec("message.signed_grants", tuple[bytes, list[bytes]], "json")


class Challenge(Record, frozen=True):
    """The challenge that a proof of possession for one voter must sign."""

    challenge: bytes


class ProofOfPossession(ChangeRequest, frozen=True):
    """Proves to one voter that the sender holds the key of its grants."""

    challenge: bytes
    signature: bytes
    incarnation: bytes


class FetchKeys(ChangeRequest, frozen=True):
    """Registers the sender as a member, and requests everything that its grants entitle it to."""

    grants: list[bytes]
    #: echoed in the response
    nonce: bytes = b""
    #: whether the sender also wants a new login at the broker
    login: bool = False
    #: None only if a voter queries itself
    possession: ProofOfPossession | None = None
    #: addresses that the sender uses under a pattern with `*`
    routes: Annotated[list[RouteName], msgspec.Meta(max_length=NAMED_ROUTES_MAX)] = []
    #: whether the sender's keys are in the folder of a voter
    is_backed_up: bool = False

    def signed_part(self) -> bytes:
        """The bytes that the proof of possession signs."""
        return _SIGNED.encode((self.nonce, self.grants))


class KeyDelivery(Record, frozen=True):
    """The keys of one member, encrypted for it, with the signed policy and voter list that they belong to."""

    packet: bytes
    policy: bytes
    voter_state: bytes


class MemberKeys(KeyDelivery, frozen=True):
    """The keys of a member with its current grants, identity and logins."""

    nonce: bytes
    grants: list[bytes]
    #: empty unless a login was requested
    login: str
    identity: bytes
    #: a restricted login that only permits requesting a new one; empty unless a login was requested
    narrow: str
    #: identity records
    voters: list[bytes]
    #: how long its roles let it be offline
    offline_max_ms: Count = 0
    #: whether one of them asks for the fast reporting rate
    has_fast_rate: bool = False
    #: the Raft term of the responding leader
    term: Count = 0


class RelayKeys(Record, frozen=True):
    """Requests that a contact fetch the sender's keys on its behalf."""

    #: record of the sender's newest wrapping key; empty if it is the one in its identity
    wrap: bytes


class KeysOf(Record, frozen=True):
    """Names the member whose keys the sender relays."""

    identity: bytes
    #: as in `RelayKeys`
    wrap: bytes


class ShreddedEpoch(Record, frozen=True):
    """An epoch of a route, as `ADDRESS EPOCH`."""

    name: str


class ErasureStatus(Record, frozen=True):
    """Whether a node has erased an epoch."""

    done: bool


CHALLENGE: Final = Call(
    "challenge",
    Empty,
    Challenge,
    answered_by="voter",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="The challenge is valid only for the sender"),
)
KEYS: Final = Call(
    "keys",
    FetchKeys,
    MemberKeys,
    answered_by="leader",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=True,
    work=2000,
    access=Access(
        scope="Only the sender's own grants and keys, after it has proved that it has its identity key"
    ),
)
KEYS_OF: Final = Call(
    "keys_of",
    KeysOf,
    KeyDelivery,
    answered_by="leader",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    work=2000,
    access=Access(
        HoldsAnyGrant("relay a request for keys"),
        scope="The keys are encrypted for the member that they belong to",
    ),
)
RELAY_KEYS: Final = Call(
    "relay_keys",
    RelayKeys,
    KeyDelivery,
    answered_by="node",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="Only the sender's own keys, encrypted for it"),
)
#: A voter notifies a node that its grants have changed. A node that misses this finds out later.
GRANTED: Final = Call(
    "granted",
    Empty,
    Empty,
    answered_by="node",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Voter()),
)
SHREDDED: Final = Call(
    "shredded",
    ShreddedEpoch,
    ErasureStatus,
    answered_by="node",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Voter()),
)
