"""The mesh's policy, as one signed record in the control log, and the keys that follow from it.

A change proceeds in this order: the record is signed and logged, the nodes that are entitled to new keys
receive a key packet, and then the record is published. The same node publishes both, so the packets arrive
first. A packet takes milliseconds, so only one is created in each turn of the event loop. Otherwise Raft and
all leases would wait for a time that grows with the mesh.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Collection, Iterable
from dataclasses import replace
from typing import Final

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import (
    ConfigError,
    FrameRejected,
    KeyMissing,
    NoQuorum,
    TooLarge,
    WiringError,
)
from meshfold_core.logs import get_logger
from meshfold_core.model.address import Address
from meshfold_core.model.registry import FrameKind
from meshfold_core.ports.control_log import Versioned
from meshfold_core.record_codec import NEWEST_LEVEL, with_level
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.reporting_rate import LOW_RATE_S
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.voter.policy.enrol_keys import CURRENT_KEY
from meshfold_mesh.voter.policy.key_rotation import RotationPlan
from meshfold_mesh.voter.policy.last_signed import Rank
from meshfold_mesh.voter.policy.policy_rules import (
    Path,
    ended_revocations,
    paths_of,
    shreddable_below,
)
from meshfold_mesh.voter.policy.policy_signing import PolicySigning
from meshfold_mesh.voter.policy.shared_keys import PREFIX as KEYS_PREFIX
from meshfold_mesh.voter.policy.shared_keys import SharedKeys
from meshfold_mesh.voter.state.credential_renewal import GRANTS, grants_with
from meshfold_mesh.voter.state.member_registry import RETIRED, members_with
from meshfold_security import Epochs, Grant, Identity, KeyRotation, KeyTree, PolicyRecord, Sealer, voters_hash
from meshfold_security.codec import Reader
from meshfold_security.epochs import DEPTH, OUTSIDE
from meshfold_security.identity import utc
from meshfold_security.secrecy_rules import ANY_SECRECY
from meshfold_security.stamps import stamp_ms

__all__ = ("PolicyStore",)

#: A planned rotation begins this long after it is announced, so that the key packets arrive before it.
LEAD_MS: Final = 500
#: Keys that all members need begin later by this much for each member, up to a limit that leaves a margin
#: below `ANNOUNCED_MS_MAX`. A member whose packet is late requests its keys.
PACKET_MS: Final = 10
LEAD_MS_MAX: Final = 8_000
#: The seconds for which a silent node still receives key packets, because that node or this voter may only be
#: slow.
SILENT_S: Final = 60.0
#: A new record is published in full for this long, so that a node that loses a message needs no query.
REPEAT_MS: Final = 30_000
#: Heartbeats stop confirming the record if the regular `publish` has not succeeded for this long.
CONFIRM_MS: Final = 6_000
RETRIES_MAX: Final = 8
POLICY_KEY: Final = "policy"
#: The log keys of the voter list in force, and of the next one while a change is under way.
VOTERS_KEY: Final = "voters/list"
NEXT_KEY: Final = "voters/next"
#: The log key with the Unix time in milliseconds at which the root's first epoch began. The record dates only
#: later epochs.
FIRST_EPOCH_KEY: Final = "first-epoch"
#: The prefix of the log keys of past rotations, which record when each key was in use.
PAST_PREFIX: Final = "epochs/"
#: The maximum past rotations below the root that are retained. Older epochs of shreddable routes can no
#: longer be read. All rotations of the root are retained.
PAST_MAX: Final = 16_384

_log = get_logger("meshfold.mesh")


class PolicyStore:
    """Changes the policy record, and distributes what follows from it. One change at a time.

    :param signing: collects the signatures of the other voters
    :param grace_ms: the grace period of the first record
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealer: Sealer,
        connection: BrokerConnection,
        policy_sync: PolicySync,
        log: RaftLog,
        tree: KeyTree,
        shared: SharedKeys,
        signing: PolicySigning,
        grace_ms: int,
        is_open: bool,
    ) -> None:
        self._me = me
        self._trust = trust
        #: the last record for the nodes with the low reporting rate, and when it was sent
        self._low_rate_sent = (b"", 0)
        #: the last record for the other nodes, and when it was first sent
        self._first_sent = (b"", 0)
        #: what its own last key packet was created from
        self._own_keys: object = None
        #: the record that heartbeats may confirm, its confirmation, and when `publish` has last checked it
        self._confirmed: tuple[PolicyRecord, bytes, int] | None = None
        self._sealer = sealer
        self._connection = connection
        self._policy_sync = policy_sync
        self._log = log
        self.tree = tree
        self._shared = shared
        self._signing = signing
        self._changing = asyncio.Lock()
        self._leading = asyncio.Lock()
        #: See `wait_for_turn`. It is also held from the creation of a members' key until its revocations are
        #: in force, so that the members that they exclude never receive it.
        self._serving = asyncio.Lock()
        #: held from the decision that keys are too old until they are rotated, so that two causes trigger
        #: only one rotation
        self.choosing_rotations = asyncio.Lock()
        #: the term in which this voter verified that it has every key
        self._verified_term = 0
        self._version = self._voters_version = 0
        self.record = PolicyRecord(
            me.context.cluster,
            voters_hash(trust.voters),
            0,
            0,
            grace_ms=grace_ms,
            secrecy=ANY_SECRECY if is_open else (),
            format_level=NEWEST_LEVEL,
        )
        self.plan = RotationPlan()
        self._past: list[KeyRotation] = []
        #: by tag: the addresses that each member has last named in a query for keys
        self.named_routes: dict[bytes, list[str]] = {}
        #: key packets that were sent for changes of the record since the start
        self.packets = 0

    async def restore_lost_record(self) -> None:
        """When a single voter starts, restore its saved policy to the log if the log's record is older.

        This happens after the damaged tail of the log was discarded. Other nodes also have the newer record,
        and reject older ones.

        :raises ConfigError: if the saved policy is not signed by this voter
        """
        own = self._trust.policy.record
        logged = await self._log.get(POLICY_KEY)
        if own.rank <= (self.record if logged is None else PolicyRecord.parse(logged.value)).rank:
            return
        try:
            own.verify(self._me.context.cluster, self._trust.voters_by_tag)
        except FrameRejected as error:
            raise ConfigError(
                "this voter has saved a newer policy than its control log has,"
                f" and cannot verify it: {error}",
                fix="meshfold voter rebuild --state-dir DIR --key-file FILE",
                item="policy",
            ) from None
        # The keys are not in the log's files, so only their digests were lost.
        await self._shared.record()
        await self._log.put(POLICY_KEY, own.encode())

    async def lead(self) -> None:
        """Check that this voter may decide: it leads, has the newest record, and holds every listed key.

        :raises NotLeader: if another voter leads
        :raises NoQuorum: if no majority responds or has renewed the issuers, or no responding voter has a
            missing key
        """
        # The read proves the leadership. It is outside the lock,
        # so that concurrent callers share a round of heartbeats.
        await self._log.get(POLICY_KEY)
        async with self._leading:
            self._take(self._log.state.values.get(POLICY_KEY))
            await self._follow_voters()
            self._require_valid_issuers()
            term = self._log.status().term
            if term == self._verified_term and self.is_current:
                return
            noted = SharedKeys.read(await self._log.snapshot(KEYS_PREFIX), self.record.epochs)
            await self._signing.fetch_keys(noted)
            await asyncio.to_thread(self.erase_shredded, self.record)
            await asyncio.to_thread(self._draw_first)
            if self._version == 0 or not self.is_current:
                await self._change(lambda record: record)
            elif not noted:
                # A rebuilt log lists no keys.
                await self._shared.record()
            await self._remember()
            self._verified_term = term

    @property
    def is_current(self) -> bool:
        """Whether the current voters signed the record."""
        return self.record.voters == voters_hash(self._trust.voters)

    async def _follow_voters(self) -> None:
        """Use the voter list of the log.

        :raises NoQuorum: if it does not name this voter, because a change is not finished
        """
        known = self._trust.known_voters
        saved = self._log.state.values.get(VOTERS_KEY)
        if saved is not None and saved.version != self._voters_version:
            async with self._changing:
                known.take(VoterState(saved.value))
            await self._policy_sync.voter_list.publish()
            self._voters_version = saved.version
        if not self._trust.is_voter:
            raise NoQuorum("the voters are changing", fix="try again shortly", group=GROUP)

    def _require_valid_issuers(self) -> None:
        """Check that the issuers' grants are valid.

        They are briefly invalid after a long time without running voters.
        """
        known = self._trust.known_voters
        if not known.in_term(self._me.clock.now_ms()):
            raise NoQuorum(
                f"by the clock of {self._me.name}, the issuers expired at {utc(known.issuers_expire_ms)}"
                " and are not renewed yet",
                fix="start the voters that are offline, and check their clocks",
                group=GROUP,
            )

    def _draw_first(self) -> None:
        """Generate the first keys of a new mesh."""
        self.tree.store.generate_root_keys(0)
        if not self.tree.store.members():
            self.tree.store.generate_members_key(0, 0)

    def _take(self, saved: Versioned | None) -> None:
        """Use a newer record of the log."""
        if saved is not None and saved.version != self._version:
            self.record = PolicyRecord.parse(saved.value)
            self._version = saved.version
            self._trust.book.set_policy(self.record.policy)

    def erase_shredded(self, record: PolicyRecord) -> None:
        """Erase the keys of shredded epochs. Every voter does this when it gets the record. Blocks."""
        for rotation in record.epochs.rotations:
            if rotation.shredded and self.tree.store.holds_outside("m", rotation.path, rotation.epoch):
                self.tree.store.shred(rotation.path, rotation.epoch)

    async def _remember(self) -> None:
        """Copy the record's rotations to the log, because the record drops those that no live frame needs."""
        saved = await self._log.snapshot(PAST_PREFIX)
        for rotation in self.record.epochs.rotations:
            key = (
                f"{PAST_PREFIX}{rotation.activate_ms:016d}/{'.'.join(rotation.path) or '>'}/{rotation.epoch}"
            )
            raw = rotation.encode()
            if key not in saved or saved[key].value != raw:
                await self._log.put(key, raw)
        saved = await self._log.snapshot(PAST_PREFIX)
        past = {key: KeyRotation.read(Reader(saved[key].value)) for key in sorted(saved)}
        for key in [key for key, rotation in past.items() if rotation.path][:-PAST_MAX]:
            await self._log.delete(key)
            del past[key]
        self._past = list(past.values())

    @property
    def history(self) -> list[KeyRotation]:
        """The key rotations since the mesh was created. The list can contain duplicates."""
        return [*self._past, *self.record.epochs.rotations]

    async def change(self, make: Callable[[PolicyRecord], PolicyRecord]) -> PolicyRecord:
        """Replace the record. The new one is signed by a majority and logged on return.

        :raises NotLeader: if another voter leads
        :raises NoQuorum: if no majority signed it, or it could not be logged
        """
        await self.lead()
        return await self._change(make)

    async def _change(self, make: Callable[[PolicyRecord], PolicyRecord]) -> PolicyRecord:
        floor = Rank(0, 0)
        async with self._changing:
            for _ in range(RETRIES_MAX):
                old = self.record
                # If voters have signed a record that was never logged, this one needs a higher rank. `make`
                # runs in a thread, because it may generate keys, which must be on disk before the record
                # names them.
                made = await asyncio.to_thread(
                    make, replace(old, policy_epoch=max(old.policy_epoch, floor.policy_epoch))
                )
                log_index = max(old.log_index, floor.log_index) + 1
                new = replace(
                    made, log_index=log_index, voters=voters_hash(self._trust.voters), signatures=()
                )
                signed, floor = await self._signing.collect(new)
                if signed is None:
                    continue
                new = signed
                # A majority holds the keys, so they may be used.
                await self._shared.record()
                index = await self._log.compare_and_set(POLICY_KEY, new.encode(), self._version)
                if index is not None:
                    self.record = new
                    self._version = index
                    self._trust.book.set_policy(new.policy)
                    if new.epochs != old.epochs:
                        await self._remember()
                    return new
                saved = await self._log.get(POLICY_KEY)
                if saved is not None:
                    self.record = PolicyRecord.parse(saved.value)
                    self._version = saved.version
        raise NoQuorum("the policy kept being changed concurrently", group=GROUP)

    def grants_with_keys(self, tag: bytes) -> list[Grant]:
        """The valid grants of a node that the log has.

        Only these get keys, because the expiry of other grants would not be processed.
        """
        logged = self._log.state.values
        return [grant for grant in self._trust.book.grants_of(tag) if GRANTS + grant.hash.hex() in logged]

    async def wait_for_turn(self) -> None:
        """Wait for a turn of the event loop in which no other member is served.

        Call it before work that many members can need at once. The turn ends at the next `await`.
        """
        async with self._serving:
            await asyncio.sleep(0)

    def packet_for(self, grantee: Identity, grants: Iterable[Grant], since: Epochs | None = None) -> bytes:
        """Create a key packet with the keys that the grants give access to.

        For another node, call it in a turn of `wait_for_turn`, with the grants that are valid in that turn.

        :param since: earlier epochs, whose keys are omitted
        """
        return self.tree.packet(
            self._me.keys,
            self._me.identity,
            grantee,
            grants,
            hlc=self._me.clock.stamp(),
            epochs=self.record.epochs,
            named=self.named_routes.get(grantee.tag, ()),
            since=since,
        )

    def _raised(self, epochs: Epochs, paths: Iterable[Path], policy_epoch: int, activate_ms: int) -> Epochs:
        """Rotate key tree nodes to their next epochs. The keys are generated first."""
        now_ms = self._me.clock.now_ms()
        made = {
            rotation.path: rotation
            for rotation in (self._next(epochs, path, policy_epoch, activate_ms) for path in paths)
        }
        try:
            return epochs.with_rotations(tuple(made.values()), now_ms)
        except FrameRejected:
            outside = [path for path, rotation in made.items() if rotation.shreddable]
            if len(outside) == len(made):
                raise
            # The record has no room for further nodes.
            # A new epoch of the root covers them, and replaces all others.
            return self._raised(epochs, [(), *outside], policy_epoch, activate_ms)

    def _next(self, epochs: Epochs, path: Path, policy_epoch: int, activate_ms: int) -> KeyRotation:
        """The next epoch of a node."""
        if len(path) == DEPTH and epochs.outside(path):
            return self._next_outside(epochs, path, policy_epoch, activate_ms)
        node, vector = epochs.next_of(path)
        if not self.tree.store.has_root(vector[0]):
            self.tree.store.generate_root_keys(vector[0])
        kc = self.tree.commitments(node, vector)
        return KeyRotation(node, vector[-1], activate_ms, policy_epoch, kc, above=vector[:-1])

    def _next_outside(self, epochs: Epochs, path: Path, policy_epoch: int, activate_ms: int) -> KeyRotation:
        known = [
            rotation.epoch for rotation in epochs.rotations if rotation.shreddable and rotation.path == path
        ]
        epoch = max(known, default=0) + 1
        self.tree.store.generate_shreddable_keys(path, epoch)
        kc = self.tree.outside_commitments(path, (OUTSIDE,) * DEPTH + (epoch,))
        return KeyRotation(path, epoch, activate_ms, policy_epoch, kc, shreddable=True)

    def _stamped_ms(self) -> int:
        """Return the time on the hybrid clock, which may be ahead of the wall clock.

        A frame's timestamp determines its key, and the announcement of a change must be encrypted with the
        keys from before the change.
        """
        return stamp_ms(self._me.clock.stamp())

    def _lead_for_all_ms(self) -> int:
        """Return the time in which every member can receive a key packet."""
        return min(LEAD_MS + PACKET_MS * len(self._trust.directory.tags()), LEAD_MS_MAX)

    async def rotate(self, *paths: Path, lead_ms: int | None = None, members: bool = False) -> PolicyRecord:
        """Rotate key tree nodes in one change of the record, and distribute their new keys.

        :param lead_ms: when they begin; by default, once their packets have arrived
        :param members: whether the members' key is replaced, too
        """
        if lead_ms is None:
            lead_ms = self._lead_for_all_ms() if () in paths else LEAD_MS
        since = self.record.epochs
        async with self._replacing_members_key(members):
            at_ms = self._stamped_ms() + lead_ms

            def rotation(record: PolicyRecord) -> PolicyRecord:
                return replace(record, epochs=self._raised(record.epochs, paths, record.policy_epoch, at_ms))

            record = await self.change(rotation)
        for path in paths:
            self.plan.rotated(path, self._me.clock.mono_ms())
        await self._announce(since, members=members)
        return record

    async def root_age_ms(self) -> int:
        """How long the root has had its epoch, by the wall clock. Raises the control log's errors."""
        now_ms = self._me.clock.now_ms()
        since_ms, (epoch,) = self.record.epochs.timeline(())[-1]
        if epoch > 0:
            return now_ms - since_ms
        if FIRST_EPOCH_KEY not in self._log.state.values:
            await self._log.compare_and_set(FIRST_EPOCH_KEY, str(now_ms).encode(), 0)
        return now_ms - int(self._log.state.values[FIRST_EPOCH_KEY].value)

    @contextlib.asynccontextmanager
    async def _replacing_members_key(self, is_due: bool) -> AsyncGenerator[None]:
        """If it is due, generate the next members' key, and give no node any keys until the block ends.

        The voters that sign the next record fetch it.
        """
        if not is_due:
            yield
            return
        async with self._serving:
            # Not during a change, which would list the key in the log before a majority has it.
            async with self._changing:
                store = self.tree.store
                at_ms = self._stamped_ms() + self._lead_for_all_ms()
                await asyncio.to_thread(store.generate_members_key, store.members()[-1][0] + 1, at_ms)
            yield

    async def rotate_all(self, revoked: frozenset[bytes] = frozenset()) -> None:
        """Replace every key, because a node that knows them all is no longer a voter.

        Also revoke these public keys.
        """
        await self.lead()
        since = self.record.epochs

        def rotation(record: PolicyRecord) -> PolicyRecord:
            paths = [(), *shreddable_below(record.epochs, [()])]
            epoch = record.policy_epoch + bool(revoked)
            epochs = self._raised(record.epochs, paths, epoch, at_ms)
            return replace(record, policy_epoch=epoch, revoked=record.revoked | revoked, epochs=epochs)

        async with self._replacing_members_key(is_due=True):
            at_ms = self.tree.store.members()[-1][1]
            async with self._changing:
                enrol_key_id = await asyncio.to_thread(self.tree.store.generate_enrol_key)
            await self.change(rotation)
        await self._log.put(CURRENT_KEY, b"%d" % enrol_key_id)
        await self._announce(since, members=True)

    async def revoke(self, items: Iterable[bytes], grant: Grant | None) -> PolicyRecord:
        """Revoke grants or keys.

        The policy epoch rises, and the routes that the grant could decrypt get new keys at once.

        :param grant: None replaces every key
        """
        gone = frozenset(items)
        paths: list[Path] = paths_of(grant) if grant is not None else [()]
        holder_left = grant is None or all(
            held.hash in gone for held in self._trust.book.grants_of(grant.tag)
        )

        return await self.revoke_and_rotate(gone, paths, members=holder_left)

    async def revoke_and_rotate(
        self, gone: Collection[bytes], paths: list[Path], *, members: bool
    ) -> PolicyRecord:
        """Revoke grants or keys, and give these nodes of the key tree new keys at once.

        :param members: whether the members' key is replaced, too
        """

        def revoked(record: PolicyRecord) -> PolicyRecord:
            epoch = record.policy_epoch + 1
            everything = [*paths, *shreddable_below(record.epochs, paths)]
            epochs = self._raised(record.epochs, everything, epoch, self._me.clock.now_ms())
            return replace(record, policy_epoch=epoch, revoked=record.revoked.union(gone), epochs=epochs)

        since = self.record.epochs
        async with self._replacing_members_key(members):
            record = await self.change(revoked)
        await self._announce(since, members=members)
        return record

    async def prune(self, now_ms: int) -> bool:
        """Drop revocations of what has expired. Return whether there were any."""
        await self.lead()
        record = self.record
        grants = await grants_with(self._log, record.revoked)
        members = members_with(self._log, record.revoked)
        ended = ended_revocations(record, now_ms, grants, members)
        if not ended:
            return False
        # Otherwise a retired node could come back by proving its key.
        keys = {member.node_pub for member in members}
        keys.update(link.subject_pub for grant in grants for link in grant.links)
        for node_pub in sorted(ended & keys):
            await self._log.put(RETIRED + node_pub.hex(), b"")
        await self.change(
            lambda record: replace(
                record, policy_epoch=record.policy_epoch + 1, revoked=record.revoked - ended
            )
        )
        await self.publish()
        return True

    async def make_shreddable(self, addresses: Iterable[Address]) -> None:
        """Take routes out of the key tree, unless they are outside already.

        Their keys are generated from now on, not derived, so they can be erased alone.
        """
        since = self.record.epochs
        paths = [address.tokens for address in addresses if not since.outside(address.tokens)]
        if not paths:
            return

        def outside(record: PolicyRecord) -> PolicyRecord:
            epochs = record.epochs
            now_ms = self._me.clock.now_ms()
            fresh = [self._next_outside(epochs, path, record.policy_epoch, now_ms) for path in paths]
            try:
                return replace(record, epochs=epochs.with_rotations(fresh, now_ms))
            except FrameRejected:
                # A new epoch of the root replaces those of all other nodes of the tree, which makes room.
                root = self._next(epochs, (), record.policy_epoch, now_ms)
                return replace(record, epochs=epochs.with_rotations((root, *fresh), now_ms))

        await self.change(outside)
        await self._announce(since, members=False)

    def listed(self) -> list[KeyRotation]:
        """The epochs of the record, and former ones that can still be shredded."""
        rotations = self.record.epochs.rotations
        named = {(rotation.path, rotation.vector) for rotation in rotations}
        return [
            *(
                rotation
                for rotation in self._past
                if rotation.shreddable and (rotation.path, rotation.vector) not in named
            ),
            *rotations,
        ]

    async def shred(self, address: Address, epoch: int) -> PolicyRecord:
        """Make an epoch of a shreddable route unreadable.

        The current epoch is replaced first, then the keys are erased.

        :raises WiringError: if the route is not shreddable, or has no such epoch
        """
        path = address.tokens
        if not self.record.epochs.outside(path):
            raise WiringError(
                f"{address.short} derives its keys from the tree, so no epoch of it can be shredded alone",
                fix="make its later events shreddable with the table [shreddable] of rules.toml",
                item=address.short,
            )
        known = {
            rotation.epoch: rotation
            for rotation in self.listed()
            if rotation.shreddable and rotation.path == path
        }
        if epoch not in known:
            raise WiringError(f"{address.short} has no epoch {epoch}", item=address.short)
        if epoch == max(known):
            await self.rotate(path, lead_ms=0)

        def shredded(record: PolicyRecord) -> PolicyRecord:
            epochs = record.epochs.with_shredded(known[epoch])
            return replace(record, policy_epoch=record.policy_epoch + 1, epochs=epochs)

        record = await self.change(shredded)
        await asyncio.to_thread(self.erase_shredded, record)
        await self.publish()
        return record

    async def decide_clone(self, tag: bytes, incarnations: list[bytes]) -> PolicyRecord:
        """Reject incarnations of a node, and their successors. The remaining copy continues."""

        def decided(record: PolicyRecord) -> PolicyRecord:
            return replace(
                record,
                policy_epoch=record.policy_epoch + 1,
                decided=tuple(sorted({*record.decided, *((tag, copy) for copy in incarnations)})),
            )

        record = await self.change(decided)
        await self.publish()
        return record

    async def _announce(self, since: Epochs, *, members: bool) -> None:
        """Send each node the keys that it is entitled to and that are new, then publish the record.

        :param since: the epochs before the change
        :param members: whether every member needs a packet
        """
        # The first members can use their keys before the last ones have them.
        self._install_own_keys()
        for tag in list(self._trust.directory.tags()):
            await self.wait_for_turn()
            status = self._log.status()
            if status.leader != status.node:
                # The next leader may have revoked grants, and given this voter the members' key for that.
                # It publishes the record, and the remaining nodes then request their keys.
                return
            await self._send_packet(tag, since, members=members)
        await self.publish()

    async def _send_packet(self, tag: bytes, since: Epochs, *, members: bool) -> None:
        """Send a key packet, unless the node derives the new keys from one above them, or has no use for any.

        A failure affects only its node, which requests its keys and gets the error.
        """
        directory = self._trust.directory
        grantee = directory.lookup(tag)
        grants = self.grants_with_keys(tag)
        if grantee is None or not grants or directory.gone(tag, SILENT_S):
            return
        named = self.named_routes.get(tag, ())
        if not members and not any(
            self.tree.slots(grants, self.record.epochs, self._stamped_ms(), named, since)
        ):
            return
        try:
            packet = self.packet_for(grantee, grants, since)
            await self._connection.transport.publish(self._connection.subjects.node("k", tag), packet)
            self.packets += 1
        except (FrameRejected, KeyMissing, TooLarge) as error:
            _log.warning("%s gets no key packet: %s", grantee.name, error)

    def _install_own_keys(self) -> None:
        """Install a packet if its keys may have changed, and otherwise once a minute."""
        me = self._me
        if not me.grants:
            return
        own = list(self._trust.book.grants_of(me.identity.tag))
        named = self.named_routes.get(me.identity.tag, ())
        slots = list(self.tree.slots(own, self.record.epochs, self._stamped_ms(), named, None))
        content = self.record, [grant.hash for grant in own], slots, me.clock.mono_ms() // 60_000
        if content != self._own_keys:
            self._policy_sync.install(self.packet_for(me.identity, own), own=self.record)
            self._own_keys = content

    async def publish(self) -> None:
        """Publish the record after each change, and confirm it regularly. This node applies it first."""
        if not self.is_current:
            # `lead` will have the new voters sign it.
            return
        me = self._me
        raw = self.record.encode()
        self._install_own_keys()
        self._policy_sync.take(raw, fresh=True)
        is_new = raw != self._first_sent[0]
        is_known = not is_new and me.clock.mono_ms() - self._first_sent[1] > REPEAT_MS
        confirmation = self.record.confirmation()
        self._confirmed = (self.record, confirmation, me.clock.mono_ms()) if is_known else None
        if not self.heartbeat_confirmation():
            await self._send_policy(confirmation if is_known else raw, is_low_rate=False)
        if is_new:
            self._first_sent = raw, me.clock.mono_ms()
        last, sent_ms = self._low_rate_sent
        if raw != last or me.clock.mono_ms() - sent_ms >= 1000 * LOW_RATE_S:
            await self._send_policy(confirmation if raw == last else raw, is_low_rate=True)
            self._low_rate_sent = raw, me.clock.mono_ms()

    def heartbeat_confirmation(self) -> bytes:
        """Return the confirmation of the record if heartbeats may carry it now, or empty bytes.

        Only a single voter is a majority by itself. One of several has to prove its leadership each time.
        """
        if self._confirmed is None or len(self._trust.known_voters.replicas) > 1:
            return b""
        record, confirmation, checked_ms = self._confirmed
        is_recent = self._me.clock.mono_ms() - checked_ms <= CONFIRM_MS
        return confirmation if is_recent and record is self.record else b""

    async def _send_policy(self, raw: bytes, *, is_low_rate: bool) -> None:
        me = self._me
        subject = self._connection.subjects.policy(me.identity.tag, is_low_rate=is_low_rate)
        frame = self._sealer.seal_members(
            FrameKind.POLICY,
            with_level(raw),
            hlc=me.clock.stamp(),
            policy_epoch=self._trust.policy_epoch,
            subject=subject,
        )
        await self._connection.transport.publish(subject, frame)
