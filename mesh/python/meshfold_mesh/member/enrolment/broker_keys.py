"""The keys with which the voters sign logins for the NATS server, and their generations.

A generation has a signing key for the mesh's account, and one for the system account, whose users can update
accounts on a running server. Each removal of a voter adds a generation (`broker_key_rotation`).

Narrow logins and the logins of join tokens must outlast that, because their holders may be offline. They are
signed with scoped keys, whose permissions the server fixes, whatever a login claims.
"""

import hmac
from typing import Final, Literal, NamedTuple

import msgspec

from meshfold_mesh.member.enrolment.permissions import base_permissions
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.transport.broker.jwt import SCOPE_ID, Permissions

__all__ = ("ACCOUNTS_CONF", "BrokerKeys", "KeyGeneration", "LoginScope", "derive", "scope_templates")

#: The file in a voter's state directory with the accounts for a server's configuration.
ACCOUNTS_CONF: Final = "nats-accounts.conf"

LoginScope = Literal["narrow", "join"]


def derive(secret: bytes, purpose: str) -> bytes:
    """Derive a private key."""
    return hmac.digest(secret, b"MF1 NATS " + purpose.encode(), "sha256")


class KeyGeneration(NamedTuple):
    """The private signing keys of the two accounts."""

    account: bytes
    system: bytes

    @classmethod
    def of(cls, secret: bytes) -> KeyGeneration:
        """Derive both keys from a secret that the voters share."""
        return cls(derive(secret, "account"), derive(secret, "system"))

    def __repr__(self) -> str:
        return "KeyGeneration(REDACTED)"


class BrokerKeys(msgspec.Struct, frozen=True):
    """All generations, oldest first. A server that restarts with an old configuration needs an old one."""

    generations: tuple[KeyGeneration, ...]
    #: the index of the generation that signs, and of the oldest that the server must accept
    signing: int = 0
    oldest: int = 0
    #: the version of the control log's record that this follows
    version: int = 0

    @property
    def current(self) -> KeyGeneration:
        """The generation that signs."""
        return self.generations[self.signing]

    @property
    def trusted(self) -> tuple[KeyGeneration, ...]:
        """The generations that the server must accept."""
        return self.generations[self.oldest :]


def scope_templates(subjects: Subjects) -> dict[LoginScope, Permissions]:
    """Return the permissions of each scope. Its id is the tag of a node, or the id of a token."""
    marker = bytes(16)

    def template(permissions: Permissions) -> Permissions:
        pub, sub = (
            tuple(subject.replace(marker.hex(), SCOPE_ID) for subject in side)
            for side in (permissions.pub, permissions.sub)
        )
        return Permissions(pub, sub)

    join = Permissions((subjects.enrol(marker),), (f"{subjects.enrol_inbox(marker)}.>",))
    return {"narrow": template(base_permissions(marker, subjects)), "join": template(join)}
