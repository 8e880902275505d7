"""The members in the control log: one record for each, and at most one member for each name.

A name belongs to the key that joined under it. Another key can take it only after that member was retired. A
tag belongs to its key for ever, because stored events and records name their writer by it. A node whose
credentials have all expired gets new ones by proving its key. An expiry of membership would not stop a thief,
whose node is renewed for as long as it stays connected.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from meshfold_consensus.key_value_store import Index
from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import ConfigError
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.voter.state.authorship import RETIRED_AUTHORS, AuthorshipLog, CreationId
from meshfold_mesh.voter.state.parsing import parse_all
from meshfold_security import Identity, tag_of

__all__ = (
    "BACKED_UP",
    "EXPECTED",
    "GATEWAYS",
    "LEVELS",
    "LIVES",
    "NOTHING_UNSENT",
    "PREFIX",
    "RESTORED",
    "RETIRED",
    "SEEN",
    "UNAPPROVED",
    "MemberRegistry",
    "members_with",
    "tags_of_member",
)

PREFIX: Final = "member/"
#: The prefix of the log keys that mark retired nodes that the policy no longer lists. It is followed by the
#: public key in hex.
RETIRED: Final = "retired/"
#: The prefixes of the log keys with a member's recent incarnations, and with the time of its last restore.
#: They are followed by its tag.
LIVES: Final = "lives/"
RESTORED: Final = "restored/"
#: The same for the time when it was last online.
SEEN: Final = "seen/"
#: The same for the newest format level that it can read, unless that is the first level.
LEVELS: Final = "level/"
#: The same for the mark that it has not stopped cleanly since it was last seen.
EXPECTED: Final = "expected/"
#: The same for an operator's confirmation that a retired node has no unsent events. It outlasts its removal.
NOTHING_UNSENT: Final = "nothing-unsent/"
#: The same for the mark that it has to be approved, because the root keys were replaced.
UNAPPROVED: Final = "unapproved/"
#: The same for the mark that its keys are or were in the folder of a voter, and so in that voter's backups.
BACKED_UP: Final = "backed-up/"
#: The prefix of the state of each member's gateway.
GATEWAYS: Final = "gateway/"
#: The prefix of the log keys that mark removed members. It is followed by `NAME/TAG`.
_REMOVED: Final = "removed-member/"
#: The members by their names. A replica is found by the name of its member.
_BY_NAME: Final = Index(PREFIX, lambda _, raw: [member_of(Identity.parse(raw).name)])
_REMOVED_BY_TAG: Final = Index(_REMOVED, lambda key, _: [key.rpartition("/")[2]])


def tags_of_member(log: RaftLog, name: str) -> set[bytes]:
    """Return the tags of the current and former members with the name of a node, and of their replicas."""
    member = member_of(name)
    keys = [*log.state.find(_BY_NAME, member), *log.state.snapshot(f"{_REMOVED}{member}/")]
    return {bytes.fromhex(key.rpartition("/")[2]) for key in keys}


def members_with(log: RaftLog, keys: Iterable[bytes]) -> list[Identity]:
    """Return the members in this voter's applied log that have any of these public keys."""
    records = {key: log.state.values.get(PREFIX + tag_of(key).hex()) for key in sorted(keys)}
    members = {key: Identity.parse(saved.value) for key, saved in records.items() if saved is not None}
    return [member for key, member in members.items() if member.node_pub == key]


class MemberRegistry:
    """The members, as this voter has them.

    :param revoked: keys and grants that the policy in force revokes
    """

    def __init__(
        self,
        clock: HybridClock,
        known_voters: KnownVoters,
        log: RaftLog,
        revoked: Callable[[], frozenset[bytes]],
    ) -> None:
        self._known_voters = known_voters
        self._log = log
        self._revoked = revoked
        self._noting = asyncio.Lock()
        log.state.add_index(_BY_NAME)
        self.authorship = AuthorshipLog(log, clock, self.member_for, self.is_retired)

    async def all(self) -> list[Identity]:
        """Every member that was not removed, including retired ones.

        :raises NotLeader, NoQuorum: if this voter cannot prove that it leads
        """
        return await parse_all(Identity.parse, await self._log.snapshot(PREFIX))

    def by_name(self, name: str) -> Identity | None:
        """The member that has a name, as far as this voter has applied the log."""
        for voter in self._known_voters.voters:
            if voter.name == name:
                return voter
        return next((node for node in self._family(name) if self._holds(node, name)), None)

    def _family(self, name: str) -> list[Identity]:
        """Return the current and former members with a name, and their replicas."""
        return [
            Identity.parse(saved.value) for saved in self._log.state.find(_BY_NAME, member_of(name)).values()
        ]

    def member_for(self, node: Identity) -> Identity:
        """Return the member that a replica belongs to.

        For any other node, and for a replica whose member is retired, return the node itself.
        """
        name = member_of(node.name)
        return node if name == node.name else self.by_name(name) or node

    def replicas_of(self, member: Identity) -> list[Identity]:
        """Return the named member's replicas that are not retired, from this voter's applied log."""
        return [
            node
            for node in self._family(member.name)
            if member_of(node.name) == member.name != node.name and not self.is_retired(node.node_pub)
        ]

    def predecessors(self, name: str) -> tuple[bytes, ...]:
        """Return the tags of the retired members with a name, also of those that were removed."""
        retired = {
            node.tag for node in self._family(name) if node.name == name and self.is_retired(node.node_pub)
        }
        removed = {
            bytes.fromhex(key.rpartition("/")[2]) for key in self._log.state.snapshot(f"{_REMOVED}{name}/")
        }
        return tuple(sorted(retired | removed))

    def by_tag(self, tag: bytes) -> Identity | None:
        """The member with a tag, as far as this voter has applied the log."""
        saved = self._log.state.values.get(PREFIX + tag.hex())
        return None if saved is None else Identity.parse(saved.value)

    def is_retired(self, node_pub: bytes) -> bool:
        """Whether a key was ever retired, as far as this voter has applied the log."""
        return node_pub in self._revoked() or RETIRED + node_pub.hex() in self._log.state.values

    def _holds(self, identity: Identity, name: str) -> bool:
        return identity.name == name and not self.is_retired(identity.node_pub)

    async def record(self, identity: Identity, token: CreationId | None = None) -> None:
        """Write the identity of a member, if it is new and its key is not revoked.

        Call it after `PolicyStore.lead`.

        :param token: the join token that admits it
        :raises ConfigError: if another member has its name or its tag, or its key has another name
        :raises NotLeader, NoQuorum: if it could not be logged
        """
        key = f"{PREFIX}{identity.tag.hex()}"
        async with self._noting:
            known = self._log.state.values.get(key)
            if (known is not None and known.value == identity.raw) or self.is_retired(identity.node_pub):
                return
            self.check_free(identity.name, identity.node_pub)
            if known is None:
                async with self.authorship.admitting(CreationId("member", identity.tag.hex()), token):
                    await self._log.put(key, identity.raw)
            elif (name := Identity.parse(known.value).name) != identity.name:
                fix = "join with a new state directory, which gets new keys"
                raise ConfigError(f"the key of {identity.name} is named {name}", fix=fix, item=identity.name)
            else:
                await self._log.put(key, identity.raw)

    async def mark_backed_up(self, member: Identity) -> None:
        """Record that the backups of a voter have the keys of a member. Raises the control log's errors."""
        key = BACKED_UP + member.tag.hex()
        if key not in self._log.state.values and self.by_tag(member.tag) is not None:
            await self._log.put(key, b"")

    async def confirm_nothing_unsent(self, retired: Identity) -> None:
        """Record that a retired node has no unsent events. Raises the control log's errors."""
        await self._log.put(NOTHING_UNSENT + retired.tag.hex(), b"")

    async def forget(self, member: Identity) -> None:
        """Delete what the log has of a retired member, except its name. Raises the control log's errors."""
        await self._log.put(f"{_REMOVED}{member.name}/{member.tag.hex()}", b"")
        for prefix in (
            LIVES,
            RESTORED,
            SEEN,
            LEVELS,
            EXPECTED,
            UNAPPROVED,
            BACKED_UP,
            GATEWAYS,
            RETIRED_AUTHORS,
            PREFIX,
        ):
            await self._log.delete(prefix + member.tag.hex())

    def _has_collision(self, node_pub: bytes) -> bool:
        """Whether the tag of a key is that of another. Two such keys take only about 2^32 tries to find."""
        tag = tag_of(node_pub)
        if (holder := self._known_voters.by_tag.get(tag) or self.by_tag(tag)) is not None:
            return holder.node_pub != node_pub
        # Only the tag remains of a removed member. Its own key is retired.
        return bool(self._log.state.find(_REMOVED_BY_TAG, tag.hex())) and not self.is_retired(node_pub)

    def check_free(self, name: str, node_pub: bytes) -> None:
        """Check that the key may have the name, and that its tag is unique.

        :raises ConfigError: if another member has the name, or if another key has or had the tag
        """
        if self._has_collision(node_pub):
            raise ConfigError(
                f"the id {tag_of(node_pub).hex()} of {name} belongs to another key",
                fix="join with a new state directory, which gets new keys",
                item=name,
            )
        holder = self.by_name(name)
        if holder is not None and holder.node_pub != node_pub:
            raise ConfigError(
                f"the name {name} belongs to the member {holder.tag.hex()}",
                fix="choose another name, or retire that member first:"
                f" meshfold node retire {holder.tag.hex()}",
                item=name,
            )
