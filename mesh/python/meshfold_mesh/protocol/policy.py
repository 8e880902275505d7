"""Calls between voters that sign the policy and share its keys.

`SignedChange` is the response to every change of the policy.
"""

from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.access import Access, Voter
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Record

__all__ = (
    "KEYS_PAGE_MAX",
    "KEY_CHANGE_S",
    "NEW_KEYS_MAX",
    "POLICY_SIGN",
    "VOTER_KEYS",
    "KeyNames",
    "PolicySignature",
    "SignPolicy",
    "SignedChange",
    "VoterKeys",
)


#: The maximum keys in one request. They fit in one message, and writing them does not delay an election.
KEYS_PAGE_MAX: Final = 32
#: The timeout of a call after which each member gets a key packet. One takes about a millisecond.
KEY_CHANGE_S: Final = 60.0
#: The maximum new keys in one policy record.
NEW_KEYS_MAX: Final = 8192


class SignedChange[ChangeT](Record, frozen=True):
    """The change that a voter reports, and the policy record with which the requester verifies it."""

    change: ChangeT
    #: signed by a majority of the voters
    policy: bytes


class SignPolicy(ChangeRequest, frozen=True):
    """The leader's proposal of a policy record."""

    record: bytes
    voter_state: bytes
    #: digests of the keys that the log does not list yet, by name
    keys: Annotated[dict[str, bytes], msgspec.Meta(max_length=NEW_KEYS_MAX)]


class PolicySignature(Record, frozen=True):
    """A voter's signature, or the rank that it has already signed."""

    signature: bytes = b""
    #: policy epoch and log index
    signed: tuple[Count, Count] | None = None


class KeyNames(Record, frozen=True):
    """The keys that a voter is missing."""

    names: Annotated[list[str], msgspec.Meta(max_length=KEYS_PAGE_MAX)]


class VoterKeys(Record, frozen=True):
    """The requested secret keys that the voter has, by name."""

    keys: Annotated[dict[str, bytes], msgspec.Meta(max_length=KEYS_PAGE_MAX)]


#: The voter may have to fetch keys before it responds.
POLICY_SIGN: Final = Call(
    "policy_sign",
    SignPolicy,
    PolicySignature,
    answered_by="voter",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Voter(), scope="The sender must lead"),
)
VOTER_KEYS: Final = Call(
    "voter_keys",
    KeyNames,
    VoterKeys,
    answered_by="voter",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Voter()),
)
