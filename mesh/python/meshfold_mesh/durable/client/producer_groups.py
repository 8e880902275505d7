"""Joins producer groups as a writer, and checks the groups of other writers as a reader.

Readers drop duplicates by producer id, so whoever can use an id can erase its future events. An id therefore
covers its signer, unless several nodes continue it as a group. A signer's current grants cannot decide who
belongs to one, because stored events outlast them, and a certificate in each frame could not be revoked.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import FrameRejected
from meshfold_core.logs import get_logger
from meshfold_core.model.address import Address
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.client.writers import PENDING_S
from meshfold_mesh.durable.entry import EntryHeader
from meshfold_mesh.protocol.cut_off import CutOff
from meshfold_mesh.protocol.producer_groups import DURABLE_GROUPS, DURABLE_JOIN_GROUP, GroupsQuery, JoinGroup
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.rpc.voter_client import TRANSIENT, VoterClient
from meshfold_security import GrantStore, Opened
from meshfold_security.capacity import MESH_ROUTES_MAX

__all__ = ("ProducerGroups", "checked_batch")

#: The writers, on all routes together, whose groups are cached.
CACHED_MAX: Final = MESH_ROUTES_MAX
#: A membership is checked again when the policy changes, and after entries that span this many nanoseconds.
RECHECK_NS: Final = 30 * 10**9
#: The timeout of that check, and the pause after it has failed, in seconds. Meanwhile the cache is used.
RECHECK_S: Final = 1.0
RETRY_S: Final = 10.0

_log = get_logger("meshfold.mesh")


def checked_batch(whole: Opened, is_member: bool | None) -> Opened:
    """Return a batch that names a group with the producer id that its signer may use.

    If the signer does not belong to the group, the events get an id of the signer. They are not rejected,
    because it may publish on the route, and its caller may have been told that they are stored.

    :param is_member: False if it has left the group, and None if it has never joined
    :raises FrameRejected: with reason `fence` for the output of a task that the signer may no longer run.
        The successor stores that output
    """
    if is_member:
        return whole
    envelope, meta = EntryHeader.unwrap(whole.meta)
    assert envelope.producer_id is not None
    if is_member is not None and envelope.token:
        raise FrameRejected("fence", f"{whole.sender.name} may no longer run that consumer")
    own = envelope._replace(producer_id=envelope.producer_id.without_group())
    return Opened(whole.header, whole.sender, own.wrap(meta), whole.payload)


@dataclass(slots=True)
class _Known:
    #: by group: its cut-off, if the membership has ended
    cut_offs: Mapping[bytes, CutOff | None]
    complete_to: StreamOffset
    policy_epoch: int
    #: the event loop time before which the voters are not asked again, unless there is no other way
    retry_at: float = 0.0
    has_warned: bool = False

    def covers(self, entry: StreamMessage) -> bool:
        """Return whether an entry was stored before the voters responded."""
        return entry.seq <= self.complete_to.seq and entry.time_ns <= self.complete_to.time_ns

    def at(self, entry: StreamMessage) -> dict[bytes, bool]:
        """Return the groups, each with whether the writer belonged to it when an entry was stored."""
        at = entry.stream_offset
        return {group: cut_off is None or not cut_off.covers(at) for group, cut_off in self.cut_offs.items()}


class ProducerGroups:
    """Serves all writers and readers of one node."""

    def __init__(self, book: GrantStore, voters: VoterClient) -> None:
        self._book = book
        self._voters = voters
        self._known: BoundedDict[tuple[str, bytes], _Known] = BoundedDict(CACHED_MAX)

    async def join(self, address: Address, consumer: str = "") -> bytes:
        """Join a group on a route that this node has declared, and return its id.

        :param consumer: the consumer that this node runs; empty for the group in which it writes for tokens
        :raises GrantDenied: if it may not run the consumer, or publish on the route
        :raises MeshfoldError: the errors of `VoterClient.ask`
        """
        return (await self._voters.ask(DURABLE_JOIN_GROUP, JoinGroup(address.text, consumer))).group

    def is_current(self, address: Address, writer: bytes, group: bytes, entry: StreamMessage) -> bool:
        """Return whether a writer is known to still belong to a group, so that `check` is not needed."""
        known = self._known.get((address.text, writer))
        return (
            known is not None
            and group in known.cut_offs
            and known.cut_offs[group] is None
            and known.policy_epoch == self._book.policy.epoch
            and entry.time_ns < known.complete_to.time_ns + RECHECK_NS
        )

    async def check(self, address: Address, whole: Opened, group: bytes, entry: StreamMessage) -> Opened:
        """Return the result of `checked_batch`, as a new object. It may wait for the voters.

        :raises FrameRejected: the same as for `checked_batch`
        :raises GrantDenied: if this node may not read the route
        """
        known = await self._get(address, whole.header.sender_tag, entry, group)
        is_member = known.at(entry).get(group)
        if not (is_member or known.has_warned):
            known.has_warned = True
            _log.warning(
                "%s has stored events of %s under a producer id that it may not use",
                whole.sender.name,
                address.short,
            )
        return checked_batch(Opened(whole.header, whole.sender, whole.meta, whole.payload), is_member)

    async def memberships(self, address: Address, writer: bytes, entry: StreamMessage) -> dict[bytes, bool]:
        """Return the groups of a writer, each with whether it belonged to that when it stored an entry.

        It waits for the voters only if they have never been asked about the writer.

        :raises GrantDenied: if this node may not read the route
        """
        return (await self._get(address, writer, entry, None)).at(entry)

    async def _get(
        self, address: Address, writer: bytes, entry: StreamMessage, group: bytes | None
    ) -> _Known:
        key = address.text, writer
        known = self._known.get(key)
        if known is not None and known.covers(entry) and known.policy_epoch == self._book.policy.epoch:
            return known
        # Without the voters, a reader continues with a membership that it knows.
        is_known = known and (group is None or known.covers(entry) or known.at(entry).get(group))
        fallback = known if is_known else None
        now = asyncio.get_running_loop().time
        query = GroupsQuery(address.text, writer)
        while fallback is None or now() >= fallback.retry_at:
            epoch = self._book.policy.epoch
            try:
                if fallback is None:
                    response = await self._voters.ask(DURABLE_GROUPS, query)
                else:
                    response = await self._voters.ask_once(DURABLE_GROUPS, query, RECHECK_S)
            except (*TRANSIENT, FrameRejected):
                if fallback is None:
                    await asyncio.sleep(PENDING_S)
                else:
                    fallback.retry_at = now() + RETRY_S
                continue
            complete_to = max(response.complete_to, entry.stream_offset, key=lambda offset: offset.seq)
            has_warned = self._known.pop(key, None) is not None and known is not None and known.has_warned
            known = self._known[key] = _Known(
                dict(response.groups), complete_to, epoch, has_warned=has_warned
            )
            return known
        return fallback
