"""Calls by which a member gets its keys, grants and login: from the voters, or through a contact."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.call import Call, ChangeRequest, Empty, Record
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

#: Routes whose keys a node may ask for by name, in one query.
NAMED_ROUTES_MAX: Final = 512


class Challenge(Record, frozen=True):
    """What a proof of possession for one voter has to sign."""

    challenge: bytes


class ProofOfPossession(ChangeRequest, frozen=True):
    """Proves to one voter that the sender holds the key of its grants."""

    challenge: bytes
    signature: bytes
    incarnation: bytes


class FetchKeys(ChangeRequest, frozen=True):
    """Registers the sender as a member, and asks for what its grants entitle it to."""

    grants: list[bytes]
    #: is repeated in the answer
    nonce: bytes = b""
    #: whether the sender also wants a new login at the broker
    login: bool = False
    #: None only if a voter asks itself
    possession: ProofOfPossession | None = None
    #: addresses that the sender uses under a pattern with `*`
    routes: Annotated[list[RouteName], msgspec.Meta(max_length=NAMED_ROUTES_MAX)] = []

    def signed_part(self) -> bytes:
        """What the proof of possession signs."""
        return msgspec.json.encode((self.nonce, self.grants))


class KeyDelivery(Record, frozen=True):
    """The keys of one member, sealed to it, with the signed policy and voter list that they belong to."""

    packet: bytes
    policy: bytes
    voter_state: bytes


class MemberKeys(KeyDelivery, frozen=True):
    """The keys of a member with its current grants, identity and logins."""

    nonce: bytes
    grants: list[bytes]
    #: empty if none was asked for
    login: str
    identity: bytes
    #: the login that only allows to ask for another one; empty if none was asked for
    narrow: str
    #: identity records
    voters: list[bytes]


class RelayKeys(Record, frozen=True):
    """Asks a contact to fetch the keys of the sender."""

    #: record of the sender's newest wrapping key; empty if it is the one in its identity
    wrap: bytes


class KeysOf(Record, frozen=True):
    """Names the member whose keys the sender passes on."""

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
    "challenge", Empty, Challenge, answered_by="voter", timeout_s=1.0, repeatable=True, changes_mesh=False
)
KEYS: Final = Call(
    "keys", FetchKeys, MemberKeys, answered_by="leader", timeout_s=1.0, repeatable=True, changes_mesh=True
)
KEYS_OF: Final = Call(
    "keys_of", KeysOf, KeyDelivery, answered_by="leader", timeout_s=3.0, repeatable=True, changes_mesh=False
)
RELAY_KEYS: Final = Call(
    "relay_keys",
    RelayKeys,
    KeyDelivery,
    answered_by="node",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
)
#: A voter tells a node that its grants have changed. A node that does not answer finds out later.
GRANTED: Final = Call(
    "granted", Empty, Empty, answered_by="node", timeout_s=1.0, repeatable=True, changes_mesh=False
)
SHREDDED: Final = Call(
    "shredded",
    ShreddedEpoch,
    ErasureStatus,
    answered_by="node",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
)
