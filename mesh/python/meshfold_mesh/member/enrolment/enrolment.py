"""The keys, identity and grants with which a node starts, from local enrolment or a join token."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

import msgspec

from meshfold_mesh.member.enrolment.restart_state import RestartState
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.transport import Login
from meshfold_security import Grant, Identity, NodeKeys, Trust

__all__ = ("Enrolment", "EnrolmentStore", "Predecessors")


class Predecessors(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The retired members that had the name of a node before it joined."""

    tags: tuple[bytes, ...]
    #: when it joined, as Unix time
    replaced_ms: int
    #: when the last of them was retired, or 0 if the voters have forgotten that
    retired_ms: int = 0


class EnrolmentStore(Protocol):
    """Stores an enrolment on disk, and provides the logins for the broker."""

    @property
    def restart_state(self) -> RestartState:
        """The state that the node persists across restarts."""
        ...

    def login(
        self, subjects: Subjects, now_ms: Callable[[], int], voters: Callable[[], Sequence[bytes]]
    ) -> Login:
        """The login for the broker.

        Its JWT is read at each connect, so that a renewed one is used from then on.
        """
        ...

    def save(self, grants: Iterable[Grant], trust: Trust) -> bool:
        """Save grants and issuers that a voter sent.

        Return whether the next login has different permissions than the last one.
        """
        ...

    def save_logins(self, login_jwt: str, narrow_jwt: str, grace_s: int, *, has_login: bool) -> bool:
        """Save the logins that a voter sent. Return whether the next login differs from the last one.

        :param has_login: False if the server rejects the last login
        """
        ...

    def save_identity(self, identity: Identity) -> None:
        """Save a renewed identity."""
        ...

    def save_voters(self, voters: tuple[bytes, ...]) -> None:
        """Save renewed identities of the voters."""
        ...

    def remove(self, hashes: Iterable[bytes]) -> None:
        """Remove expired grants."""
        ...

    def disable(self, hashes: Iterable[bytes]) -> None:
        """Disable revoked grants. Their files stay, so that enrolling again does not bring them back."""
        ...


@dataclass(frozen=True)
class Enrolment:
    """Keys, identity and grants of a node, the roots it trusts, and its store."""

    keys: NodeKeys
    identity: Identity
    grants: tuple[Grant, ...]
    trust: Trust
    voters: tuple[bytes, ...]
    store: EnrolmentStore
    predecessors: Predecessors | None = None
