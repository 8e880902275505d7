"""The member list, which a voter publishes and other nodes replicate.

Each change gets the next version, and only the last change of each member is retained. The changes since
version 0 are therefore the whole list. Only nodes that need it fetch it, so the others pay nothing for starts
and stops. One voter signs it, because `meshfold status` needs it most when there is no majority. It gives no
permissions.
"""

import os
from collections.abc import Mapping
from itertools import islice
from typing import Final, Literal

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_core.record_codec import Codec
from meshfold_mesh.member.directory import MEMBERS_MAX
from meshfold_mesh.protocol.summary import NodeSummary
from meshfold_security import Identity, NodeKeys
from meshfold_security.keys import verify

__all__ = ("ListedMember", "MemberList", "MemberListDelta")

DOMAIN: Final = b"MF1 member list"
#: Members in one message.
PAGE_MAX: Final = 500
#: The seconds after which a waiting subscriber is told that nothing has changed.
WAIT_S: Final = 10.0


class ListedMember(msgspec.Struct, frozen=True, array_like=True):
    """One member. The identity record is included only for a live member."""

    #: `offline` is not alive, but within the `offline_max` of its roles
    state: Literal["alive", "silent", "offline", "gone"]
    name: str = ""
    identity: bytes = b""
    #: whether its roles have an `offline_max`
    may_be_offline: bool = False
    #: None unless it uses the low reporting rate, and is healthy
    summary: NodeSummary | None = None


class MemberListDelta(msgspec.Struct, frozen=True):
    """What has changed in a list between two versions."""

    list_id: str
    since: int
    version: int
    #: by hex tag
    entries: dict[str, ListedMember]
    #: whether there are newer changes, which did not fit
    more: bool

    def sign(self, keys: NodeKeys, cluster: bytes) -> bytes:
        """Return the record: tag of the voter 8 | signature 64 | JSON."""
        body = _DELTA.encode(self)
        return keys.tag + keys.sign(DOMAIN, cluster + body) + body

    @staticmethod
    def verified(record: bytes, voters: Mapping[bytes, Identity]) -> MemberListDelta:
        """Read a record.

        :raises FrameRejected: if none of the voters has signed it, or it is malformed
        """
        voter = voters.get(record[:8])
        signature = record[8:72]
        body = record[72:]
        if voter is None:
            raise FrameRejected("member", "a member list that no voter signed")
        verify(voter.node_pub, DOMAIN, voter.cluster + body, signature)
        return _DELTA.decode_untrusted(body, "format")


_DELTA: Final = Codec("message.member_list", MemberListDelta, "json")


class MemberList:
    """A list that is either updated by its voter, or follows the changes of another."""

    def __init__(self) -> None:
        #: versions are comparable only within one list; a voter starts a new list when it starts
        self.id = os.urandom(8).hex()
        self.version = 0
        self.entries: dict[str, ListedMember] = {}
        #: the version of each member's last change, oldest first
        self._changed: dict[str, int] = {}

    def update(self, members: Mapping[str, ListedMember]) -> None:
        """Record the differences to `members`. Members that are not listed have left."""
        for tag, entry in {**dict.fromkeys(self.entries, ListedMember("gone")), **members}.items():
            if self.entries.get(tag) != entry:
                self.version += 1
                self._changed.pop(tag, None)
                self.entries[tag] = entry
                self._changed[tag] = self.version

    def changes(self, list_id: str, version: int) -> MemberListDelta:
        """Return the next changes for a replica. A replica of a different list starts from the beginning."""
        since = version if list_id == self.id else 0
        tags = list(islice((tag for tag, at in self._changed.items() if at > since), PAGE_MAX))
        last = self._changed[tags[-1]] if tags else self.version
        return MemberListDelta(
            self.id, since, last, {tag: self.entries[tag] for tag in tags}, last < self.version
        )

    def apply(self, changes: MemberListDelta) -> bool:
        """Apply changes, unless they are old or leave a gap.

        Return whether the copy has caught up with their sender.

        :raises FrameRejected: with reason `limit` for more members than a mesh can have
        """
        if changes.list_id != self.id and not changes.since:
            self.id = changes.list_id
            self.version = 0
            self.entries = {}
        if changes.list_id != self.id or changes.since > self.version:
            return False
        if changes.version > self.version:
            entries = self.entries | changes.entries
            if len(entries) > MEMBERS_MAX:
                raise FrameRejected("limit", f"more than {MEMBERS_MAX} members")
            self.version = changes.version
            self.entries = entries
        return not changes.more
