"""Records which writers of a route belong to which producer groups, and until when.

A writer joins a group before it stores events for it. When it loses the permission, the leader records a
`CutOff`.
"""

import asyncio
from typing import Final

from msgspec import structs

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import NotLeader, StoreUnavailable, TooLarge
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.authorization import administers
from meshfold_mesh.member.consumer_names import allow_running
from meshfold_mesh.protocol.cut_off import CutOff
from meshfold_mesh.protocol.producer_groups import (
    CORRECTORS,
    DURABLE_GROUPS,
    DURABLE_JOIN_CORRECTORS,
    DURABLE_JOIN_ERASERS,
    DURABLE_JOIN_GROUP,
    ERASERS,
    GROUPS_MAX,
    GroupsQuery,
    JoinCorrectors,
    JoinedCorrectors,
    JoinedGroup,
    JoinGroup,
    WriterGroups,
    consumer_group_name,
    group_id,
    group_name,
    successors_of,
)
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.state.credential_renewal import is_revoked
from meshfold_mesh.voter.state.member_registry import tags_of_member
from meshfold_mesh.voter.state.rules_log import RULES_KEY
from meshfold_mesh.voter.store.catalog.record_quotas import RecordQuotas
from meshfold_mesh.voter.store.catalog.store_catalog import (
    GROUPS_RECORD,
    PREFIX,
    TASK_RECORD,
    GroupMembership,
    GroupsRecord,
    StoreCatalog,
)
from meshfold_mesh.voter.store.monitor.streams import StoreStreams
from meshfold_security import GrantStore, Identity
from meshfold_security.capability import matches

__all__ = ("GroupMembers",)

#: A membership ends this long after its permission, because the writer has to learn of that first.
GRACE_NS: Final = 3 * 10**9


class GroupMembers:
    """Serves the queries about producer groups on the leading voter.

    :param fingerprint: that of the mesh
    """

    def __init__(
        self,
        *,
        fingerprint: str,
        clock: HybridClock,
        book: GrantStore,
        handlers: Handlers,
        log: RaftLog,
        catalog: StoreCatalog,
        streams: StoreStreams,
        quotas: RecordQuotas,
    ) -> None:
        self._fingerprint = fingerprint
        self._clock = clock
        self._book = book
        self._log = log
        self._catalog = catalog
        self._streams = streams
        self._quotas = quotas
        self._changing = asyncio.Lock()
        #: set when a permission may have ended
        self.due = asyncio.Event()
        log.state.observe(RULES_KEY, lambda *_: self.due.set())
        handlers.serve(DURABLE_JOIN_GROUP, self._join)
        handlers.serve(DURABLE_JOIN_CORRECTORS, self._join_correctors)
        handlers.serve(DURABLE_JOIN_ERASERS, self._join_erasers)
        handlers.serve(DURABLE_GROUPS, self._groups)

    def start(self, scope: Scope) -> None:
        """From now on, end memberships whenever `due` is set."""
        scope.when("checking producer groups", self.due, self._end_all, quiet=(NotLeader, StoreUnavailable))

    async def _join(self, sender: Identity, query: JoinGroup) -> JoinedGroup:
        address = Address.parse(query.route)
        async with self._changing:
            await self._catalog.lead()
            group = (
                consumer_group_name(query.consumer)
                if query.consumer
                else self._api_group(sender.name, address)
            )
            await self._add(sender, address, GroupMembership(group, query.consumer))
        return JoinedGroup(group_id(self._fingerprint, group))

    async def _join_correctors(self, sender: Identity, query: JoinCorrectors) -> JoinedCorrectors:
        address = Address.parse(query.route)
        async with self._changing:
            await self._catalog.lead()
            permitted = self._correcting_groups(sender.name, address)
            successors = None if query.producer is None else successors_of(query.producer)
            for group in (successors, CORRECTORS):
                if group is not None and group in permitted:
                    await self._add(sender, address, GroupMembership(group, ""))
                    return JoinedCorrectors(group_id(self._fingerprint, group))
        return JoinedCorrectors(None)

    async def _join_erasers(self, sender: Identity, query: JoinCorrectors) -> JoinedCorrectors:
        address = Address.parse(query.route)
        async with self._changing:
            await self._catalog.lead()
            if not self._may_erase(sender, address):
                return JoinedCorrectors(None)
            await self._add(sender, address, GroupMembership(ERASERS, ""))
        return JoinedCorrectors(group_id(self._fingerprint, ERASERS))

    def _may_erase(self, node: Identity, address: Address) -> bool:
        is_corrector = CORRECTORS in self._correcting_groups(node.name, address)
        return is_corrector and administers(self._book, node, [address.text])

    async def _add(self, sender: Identity, address: Address, joined: GroupMembership) -> None:
        if self._catalog.writer(address.text, sender.tag) is None:
            # It joins again when it declares the route.
            return
        known = self._catalog.groups(address.text, sender.tag)
        memberships = known.memberships if known else []
        if joined in memberships:
            return
        others = [membership for membership in memberships if membership.group != joined.group]
        if len(others) >= GROUPS_MAX:
            raise TooLarge(
                f"{sender.name} has already written {address.short} for {GROUPS_MAX} consumers",
                fix="use another route",
                item=address.short,
            )
        record = GroupsRecord(sender.name, sorted([*others, joined]))
        key = f"groups/{address.text}/{sender.tag.hex()}"
        with self._quotas.reserved((key, GROUPS_RECORD.encode(record))):
            await self._catalog.put_groups(address.text, sender.tag, record)

    def _correcting_groups(self, node: str, address: Address) -> set[bytes]:
        """Return the names of the groups in which a node may correct the events of others."""
        groups = set(map(successors_of, tags_of_member(self._log, node)))
        if any(
            matches(permission.capabilities(member_of(node))[0].pattern, address)
            for role in self._catalog.rules.current.roles_at(node, self._clock.now_ms())
            for permission in role.permissions
            if permission.verb == "corrects"
        ):
            groups.add(CORRECTORS)
        for key in self._catalog.rewound_tasks:
            task = TASK_RECORD.decode(self._log.state.values[f"{PREFIX}consumer/{key}"].value)
            if task.node == node and address in self._catalog.outputs(task):
                groups.update(map(successors_of, self._catalog.former_producers(key)))
        return groups

    def _api_group(self, node: str, address: Address) -> bytes:
        """Return the name of the group of the nodes to which the same roles give a route."""
        rules = self._catalog.rules
        member = member_of(node)
        roles = sorted(
            role.name
            for role in rules.current.roles_at(node, self._clock.now_ms())
            if any(
                capability.actions & Action.OWN and matches(capability.pattern, address)
                for capability in role.capabilities(member)
            )
        )
        if roles:
            return group_name(f"roles {' '.join(roles)}")
        return group_name("open mesh" if rules.is_open else f"member {member}")

    async def _groups(self, sender: Identity, query: GroupsQuery) -> WriterGroups:
        address = Address.parse(query.route)
        await self._catalog.lead()
        head = self._catalog.head_of(address.text)
        # The reader may have noticed a new policy before `_end_all` has.
        record = await self._end_lost(address, query.writer)
        groups = [
            (group_id(self._fingerprint, group), CutOff.after_time(end_ns) if end_ns else None)
            for group, _, end_ns in (record.memberships if record else ())
        ]
        return WriterGroups(groups, StreamOffset() if head is None else head.counted)

    async def _end_all(self) -> None:
        for address, tag in self._catalog.group_members() if self._catalog.leading_term() is not None else ():
            await self._end_lost(Address.parse(address), tag)
            await asyncio.sleep(0)

    async def _end_lost(self, address: Address, tag: bytes) -> GroupsRecord | None:
        """End the memberships for which a writer has no permission any more, and return its record."""
        record = self._catalog.groups(address.text, tag)
        head = self._catalog.head_of(address.text)
        if record is None or head is None or not self._lost(address, tag, record):
            return record
        end_ns = (await self._streams.named(head.alias).stream.info(head.stream)).now_ns + GRACE_NS
        async with self._changing:
            if (record := self._catalog.groups(address.text, tag)) is not None:
                lost = self._lost(address, tag, record)
                memberships = [
                    membership._replace(end_ns=end_ns) if membership in lost else membership
                    for membership in record.memberships
                ]
                record = structs.replace(record, memberships=memberships)
                await self._catalog.put_groups(address.text, tag, record)
        return record

    def _lost(self, address: Address, tag: bytes, record: GroupsRecord) -> list[GroupMembership]:
        def is_permitted(membership: GroupMembership) -> bool:
            if membership.group == ERASERS:
                writer = self._catalog.writer(address.text, tag)
                return writer is not None and self._may_erase(Identity.parse(writer.identity), address)
            if not membership.consumer:
                return membership.group == self._api_group(
                    record.node, address
                ) or membership.group in self._correcting_groups(record.node, address)
            return self._catalog.rules.lets_run(record.node, membership.consumer) or self._has_grant(
                address, tag, membership
            )

        return [
            membership
            for membership in record.memberships
            if not membership.end_ns and not is_permitted(membership)
        ]

    def _has_grant(self, address: Address, tag: bytes, membership: GroupMembership) -> bool:
        """Return whether a grant lets a writer run a consumer. A new leader knows it only from the log."""
        writer = self._catalog.writer(address.text, tag)
        return writer is not None and any(
            allow_running(grant.capabilities, membership.consumer)
            and self._clock.now_ms() <= grant.not_after_ms
            and not is_revoked(grant, self._book.policy.revoked)
            for grant in self._catalog.grants_of(Identity.parse(writer.identity))
        )
