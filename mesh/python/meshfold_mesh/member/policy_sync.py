"""Keeps a node's policy and keys in sync with the voters.

Voters publish the policy on a common subject, and send key packets to each node. `PolicySync` receives both,
applies them to the keyring, and notifies its listeners of each newer policy. It also restores what earlier
runs of the node left on disk, and saves the replay windows on a clean stop.
"""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import (
    ConfigError,
    FrameRejected,
    GrantRevoked,
    KeyMissing,
    NoQuorum,
    UnsupportedFormat,
)
from meshfold_core.model.registry import FrameKind
from meshfold_core.ports.transport import Message, Subscribed
from meshfold_core.record_codec import RUNNING_LEVEL_MIN, check_level, without_level
from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.grace import SavedKeys
from meshfold_mesh.member.pending_frames import PendingFrames
from meshfold_mesh.member.reporting_rate import LOW_RATE_TIMEOUT_S
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.member.voter_list_sync import VoterListSync
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_security import PolicyRecord
from meshfold_security.policy_record import CONFIRMATION, GRACE_MS_MIN
from meshfold_security.policy_tracker import JUMP_MAX

__all__ = ("OTHER_LIFE", "PolicySync")

#: The subject of the problem that another process runs as this node. It is cleared once one of the copies is
#: chosen.
OTHER_LIFE: Final = "other life"
TICK_S: Final = 1.0
#: Seconds between two requests for missing keys.
REQUEST_KEYS_S: Final = 0.25
#: The wall clock counts as changed if it jumps by more than this relative to the monotonic clock. The current
#: key epochs depend on it.
CLOCK_SET_MS: Final = 1_000
#: The voters confirm the policy every 5 s. If they do not for this long, the node requests it, and repeats
#: that at the same interval.
POLICY_LATE_MS: Final = 12_000
#: A voter with live routes sends two heartbeats a second. Only one in this interval confirms the policy.
HEARTBEAT_PAUSE_MS: Final = 3_000
LOW_RATE_LATE_MS: Final = int(1000 * LOW_RATE_TIMEOUT_S)
#: The seconds for which a replaced wrapping key still decrypts messages. This is longer than any response may
#: take.
WRAP_OVERLAP_S: Final = 120.0


class PolicySync:
    """Receives policy and keys of one node."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        diagnostics: Diagnostics,
        scope: Scope,
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._connection = connection
        self._diagnostics = diagnostics
        self._scope = scope
        # Shielded, so that the folder is released even if the event loop stops before the thread starts.
        scope.defer(lambda: asyncio.shield(scope.loop.run_in_executor(None, me.store.restart_state.close)))
        scope.defer(self._save)
        self.voter_list = VoterListSync(
            me, trust.known_voters, connection, diagnostics.refusals, scope.child("voter list")
        )
        self.saved_keys = SavedKeys(me, trust.known_voters, trust.policy, sealing.keyring)
        #: the policy for which this voter last saved a packet to itself
        self._own_rank = (0, 0)
        #: frames that wait for keys
        self.pending = PendingFrames()
        #: set when keys and policy should be fetched from the voters; `Credentials` fetches them and clears
        #: it
        self.refresh_needed = asyncio.Event()
        #: set when keys are missing or the policy is late; `KeyRelay` clears it
        self.keys_wanted = asyncio.Event()
        trust.wildcard_routes.refresh = partial(scope.call_soon_threadsafe, self.refresh_needed.set)
        sealing.keyring.on_missing = trust.wildcard_routes.want
        self._listeners: list[Callable[[PolicyRecord], None]] = []
        self._requested_ms = 0
        self._next_heartbeat_ms = 0
        self._wall_offset_ms = me.clock.now_ms() - me.clock.mono_ms()
        #: shredded epochs that are not erased on disk yet
        self._erasing = frozenset[str]()
        #: when the replaced wrapping key is dropped, by the monotonic clock
        self._old_wrap_ends_ms: int | None = None
        self._subscriptions: dict[str, Subscribed] = {}
        self._subscribing = asyncio.Lock()
        #: the age in ms at which the policy is late, by the reporting rate at which it was last confirmed
        self.late_ms = POLICY_LATE_MS
        me.reporting.listeners.append(self._follow_rate)
        #: set, and cleared at once, when `is_online` may have become true
        self._may_be_online = asyncio.Event()
        #: increases whenever the node may have missed messages from the voters
        self.outages = 0
        connection.transport.on_event(lambda event: self._on_connection_change())
        trust.known_voters.on_new_root += (
            sealing.keyring.erase,
            self.saved_keys.erase,
            self.refresh_needed.set,
        )

    def on_policy(self, listener: Callable[[PolicyRecord], None]) -> None:
        """Call `listener` with each newer policy, after it was applied here."""
        self._listeners.append(listener)

    async def restore(self, *, persistent: bool) -> None:
        """Restore the state of earlier runs, and order this incarnation after them.

        Call it before anything is sent.

        :param persistent: False for a node that only sends queries: it changes nothing on disk, so another
            process may run as it
        :raises ConfigError: if another process runs as this node, or its state is damaged or another node's
        :raises UnsupportedFormat: if the mesh has a format level that this release does not support
        """
        me = self._me
        state = self._me.store.restart_state
        keys = me.keys
        cluster = me.context.cluster
        if persistent:
            state.acquire()

            def on_done(path: Path, error: OSError | None) -> None:
                self._scope.call_soon_threadsafe(partial(self._on_file_done, path, error))

            state.save_in_background(on_done)
            start, windows = await asyncio.to_thread(
                state.begin, keys, cluster, me.graph.incarnation, me.clock.stamp()
            )
            me.start_record = start
            self._sealing.opener.starts.add_start(start, me.clock.mono_ms())
            self._sealing.opener.restore_windows(windows)
            wrap = await asyncio.to_thread(state.announced_wrap, keys, me.identity)
        else:
            wrap = state.wrap(keys, cluster)
        if wrap is not None and wrap.wrap_pub == keys.wrap_pub:
            self._announce_wrap(wrap.raw)
        self.saved_keys.load_updates()
        if saved := state.policy():
            try:
                self._trust.policy.restore(saved, me.clock.mono_ms())
            except FrameRejected as error:
                raise ConfigError(
                    f"the policy this node remembers is damaged: {error}",
                    fix="remove the file `policy` in the node's folder, and start the node where it can"
                    " reach a voter",
                    item="policy",
                ) from None
            self._follow_level()
            self._apply(self._trust.policy.record)

    def _on_file_done(self, path: Path, error: OSError | None) -> None:
        if error is None:
            self._diagnostics.problems.clear(f"file {path}")
        else:
            self._diagnostics.problems.report(f"file {path}", f"{path} cannot be written: {error.strerror}")

    async def start(self) -> None:
        """Subscribe to key packets and policy. It may be called again after an error."""
        await self._subscribe()
        self._wake_waiting()
        self._scope.every(
            "doing what is due", partial(self._me.reporting.check_s, TICK_S), self._tick, at_once=False
        )

    async def _subscribe(self) -> None:
        """The old subscription ends last, so that no change of the policy is missed."""
        subjects = self._connection.subjects
        async with self._subscribing:
            wanted = {
                subjects.node("k", self._me.identity.tag): self._on_packet,
                subjects.policy(None, is_low_rate=self._me.reporting.is_low): self._on_policy,
            }
            for subject, handler in wanted.items():
                if subject not in self._subscriptions:
                    self._subscriptions[subject] = await self._connection.transport.subscribe(
                        subject, handler
                    )
            for subject in sorted(self._subscriptions.keys() - wanted):
                await self._subscriptions.pop(subject).close()

    def _follow_rate(self) -> None:
        if self._me.reporting.is_low:
            self.late_ms = LOW_RATE_LATE_MS
        self._scope.retrying("subscribing to the policy", self._subscribe)

    def _tick(self) -> None:
        """Request a late policy, react to a clock change, and expire frames and the old wrapping key."""
        now_ms = self._me.clock.mono_ms()
        age_ms = self._trust.policy.age_ms(now_ms)
        if age_ms is not None and age_ms > self.late_ms and now_ms - self._requested_ms > POLICY_LATE_MS:
            # The published policy does not arrive, or is rejected because a clock is wrong. A query response
            # would still be accepted.
            self.request_keys()
        wall_offset_ms = self._me.clock.now_ms() - now_ms
        if abs(wall_offset_ms - self._wall_offset_ms) > CLOCK_SET_MS:
            self._wall_offset_ms = wall_offset_ms
            self._apply(self._trust.policy.record)
            self.refresh_needed.set()
        self.pending.expire(now_ms)
        self._sealing.channels.expire(now_ms)
        if self._old_wrap_ends_ms is not None and now_ms >= self._old_wrap_ends_ms:
            self._old_wrap_ends_ms = None
            self._me.keys.drop_old_wrap()

    def _on_packet(self, message: Message) -> None:
        """Take a packet with the keys that have changed."""
        try:
            self._sealing.keyring.install(message.data, self._trust.voters_by_tag)
        except FrameRejected as error:
            self._diagnostics.refusals.reject(error.reason, message.subject)
        else:
            self.saved_keys.keep_update(message.data)
            if self.saved_keys.has_many_updates:
                self.refresh_needed.set()
            self.pending.release()
        if len(self.pending):
            self.request_keys()

    def install(self, packet: bytes, *, own: PolicyRecord | None = None) -> None:
        """Install and save a packet with all keys of this node, and retry the frames that wait for keys.

        :param own: the policy for which this voter created the packet. It creates one every minute, and
            saves only the first
        :raises FrameRejected: in the same cases as `Keyring.install`
        """
        self._sealing.keyring.install(packet, self._trust.voters_by_tag)
        if own is None or own.rank != self._own_rank:
            self._own_rank = self._own_rank if own is None else own.rank
            self.saved_keys.keep(packet)
        self.pending.release()

    def take_response(self, record: PolicyRecord, packet: bytes) -> None:
        """Apply the policy and all keys from the response to a query with this node's nonce.

        :raises FrameRejected: see `take` and `install`
        """
        if record.policy_epoch > self._trust.policy.record.policy_epoch + JUMP_MAX:
            # The voters were restored, or this node was away for long.
            record.verify(self._me.context.cluster, self._trust.voters_by_tag)
            self._sealing.keyring.forget_from(record.epochs)
        self.take(record.encode(), fresh=True)
        self.install(packet)

    def _on_policy(self, message: Message) -> None:
        refusals = self._diagnostics.refusals
        try:
            opened = self._sealing.opener.open_members(message.data, message.subject)
            if (
                opened.header.kind is not FrameKind.POLICY
                or opened.sender.tag not in self._trust.voters_by_tag
            ):
                raise FrameRejected("member", "a policy from a node that is not a voter")
            body = without_level(opened.body)
            if body.startswith(CONFIRMATION):
                self._confirm(body)
            else:
                self.take(body)
        except FrameRejected as error:
            refusals.reject(error.reason, message.subject)
            self.voter_list.ask()
            if error.fields.get("jump"):
                self.refresh_needed.set()
        except KeyMissing:
            refusals.reject("epoch", message.subject)
            self.request_keys()

    def take_heartbeat(self, sender: bytes, confirmation: bytes) -> None:
        """Take the confirmation in a verified heartbeat. It raises the errors of `take`."""
        now_ms = self._me.clock.mono_ms()
        if sender not in self._trust.voters_by_tag:
            self.voter_list.ask()
        elif now_ms >= self._next_heartbeat_ms:
            self._next_heartbeat_ms = now_ms + HEARTBEAT_PAUSE_MS
            self._confirm(confirmation)

    def _confirm(self, confirmation: bytes) -> None:
        record = self._trust.policy.record
        if confirmation == record.confirmation():
            self.take(record.encode())
        else:
            # This node has missed a change, so its grace period does not begin again.
            self.request_keys()

    def take(self, raw: bytes, *, fresh: bool = False, confirms: bool = True) -> None:
        """Apply a policy record if it is newer than the current one.

        :param fresh: whether it is the response to a query with this node's nonce
        :param confirms: whether it comes from a voter, which restarts the grace period. A voter whose issuer
            has expired does not count, because it may have been stolen
        :raises FrameRejected: see `PolicyTracker.accept`; nothing is changed then
        """
        policy = self._trust.policy
        was_stalled = not self.may_send(GRACE_MS_MIN)
        self.outages += not self.may_send(self.late_ms)
        confirms = confirms and self._trust.known_voters.in_term(self._me.clock.now_ms())
        newer = policy.accept(raw, self._me.clock.mono_ms(), fresh=fresh, confirms=confirms)
        if confirms:
            self.late_ms = LOW_RATE_LATE_MS if self._me.reporting.is_low else POLICY_LATE_MS
        self.saved_keys.confirmed()
        self._wake_waiting()
        if newer:
            try:
                self._follow_level()
            except UnsupportedFormat as error:
                # If this node continued, it would miss whatever it cannot read.
                self._scope.fail("following the mesh", error)
            self._apply(policy.record)
        elif was_stalled:
            self._notify(policy.record)

    def _follow_level(self) -> None:
        level = self._trust.policy.record.format_level
        check_level(level, f"the mesh {self._me.context.mesh}")
        self._me.format_level = max(level, RUNNING_LEVEL_MIN)

    def _apply(self, record: PolicyRecord) -> None:
        sealing = self._sealing
        try:
            sealing.keyring.set_epochs(record.epochs, record.suite, self._me.clock.now_ms())
        except FrameRejected as error:
            # The signed policy and a key from one of the voters contradict each other.
            # No key is used until this is resolved.
            self._diagnostics.problems.report("keys of voters", f"ALARM: {error}")
            self._diagnostics.refusals.reject(error.reason, "policy")
            sealing.keyring.erase()
        self._trust.directory.revoke_issuers(record.revoked)
        sealing.opener.starts.decide(record.decided)
        own = self._me.identity.tag
        if any(tag == own for tag, _ in record.decided) and own not in self._trust.starts.fenced:
            self._diagnostics.problems.clear(OTHER_LIFE)
        self._follow_retirement(record)
        self._erase_shredded(record)
        self._notify(record)
        self.pending.release()

    @property
    def retirement(self) -> GrantRevoked | None:
        """The error with which this node rejects events, if the policy shows that it was retired."""
        return self._trust.retirement

    def _follow_retirement(self, record: PolicyRecord) -> None:
        self._trust.is_revoked = self._me.identity.node_pub in record.revoked
        if error := self._trust.retirement:
            self._diagnostics.problems.report("retired", error.what, fix=error.fix)
        else:
            self._diagnostics.problems.clear("retired")

    def _notify(self, record: PolicyRecord) -> None:
        book = self._trust.book
        if record.policy_epoch >= book.policy.epoch:
            book.set_policy(record.policy)
        for listener in self._listeners:
            listener(record)

    def _erase_shredded(self, record: PolicyRecord) -> None:
        """Erase the keys of shredded epochs, and replace the wrapping key.

        The old wrapping key could decrypt key packets that an attacker has recorded.
        """
        state = self._me.store.restart_state
        names = {
            f"{'.'.join(rotation.path)} {rotation.epoch}": rotation
            for rotation in record.epochs.rotations
            if rotation.shredded
        }
        fresh = frozenset(names) - state.shredded()
        if not fresh or state.writer is None:
            return
        for name in sorted(fresh):
            self._sealing.keyring.forget(names[name].path, names[name].vector)
        self._erasing |= fresh
        state.writer.run(state.shredded_path, partial(self._erase_on_disk, self._erasing))

    def _erase_on_disk(self, names: frozenset[str]) -> None:
        """Replace the wrapping key, and record the erased epochs. Runs in the writer's thread."""
        state = self._me.store.restart_state
        fresh = names - state.shredded()
        if fresh:
            self._replace_wrap()
            state.record_shredded(fresh)
        self._scope.call_soon_threadsafe(partial(self._on_erased, names))

    def replace_lost_wrap(self) -> None:
        """Announce a new wrapping key soon, because other nodes use one that this node does not have.

        This happens if the node was restored from an image, and had replaced its key after the image was
        taken.
        """
        state = self._me.store.restart_state
        if state.writer is not None and self._old_wrap_ends_ms is None:
            self._old_wrap_ends_ms = self._me.clock.mono_ms() + int(WRAP_OVERLAP_S * 1000)
            state.writer.run(state.folder / "wrap", self._replace_wrap)

    def _replace_wrap(self) -> None:
        """Runs in the thread of the writer."""
        wrap = self._me.store.restart_state.rotate_wrap(self._me.keys, self._me.identity)
        self._scope.call_soon_threadsafe(partial(self._on_wrap_replaced, wrap.raw))

    def _announce_wrap(self, record: bytes) -> None:
        """Have messages to this node encrypted for its newest wrapping key.

        A voter also sends key packets to itself.
        """
        self._me.wrap_record = record
        self._trust.directory.take_wrap(self._me.identity.tag, record)

    def _on_wrap_replaced(self, record: bytes) -> None:
        self._announce_wrap(record)
        # The saved packet is encrypted for the replaced key.
        self.refresh_needed.set()
        self._old_wrap_ends_ms = self._me.clock.mono_ms() + int(WRAP_OVERLAP_S * 1000)

    def _on_erased(self, names: frozenset[str]) -> None:
        self._erasing -= names

    async def has_shredded(self, name: str) -> bool:
        """Return whether the epoch `ADDRESS EPOCH` is erased here. Waits for an erasure in progress."""
        state = self._me.store.restart_state
        if state.writer is not None:
            await state.writer.settled()
        return name in state.shredded()

    def request_keys(self) -> None:
        """Trigger a request for keys, at most once per `REQUEST_KEYS_S`."""
        now_ms = self._me.clock.mono_ms()
        if now_ms - self._requested_ms >= REQUEST_KEYS_S * 1000:
            self._requested_ms = now_ms
            self.refresh_needed.set()
            self.keys_wanted.set()

    def may_send(self, limit_ms: int | None = None) -> bool:
        """Return whether bridges may send.

        A voter must have confirmed the policy within the grace period, and within `limit_ms`.
        """
        return self._trust.policy.in_grace(self._me.clock.mono_ms(), limit_ms) or not self._trust.voters

    @property
    def is_online(self) -> bool:
        """Whether the node has reached its mesh, is connected, and is within the grace period.

        Bridges can start only then.
        """
        return bool(self._subscriptions) and self._connection.transport.connected and self.may_send()

    @property
    def hears_voters(self) -> bool:
        """Whether the node is online, and a response from the voters can be expected."""
        return self._trust.policy.was_confirmed and self.is_online and self.may_send(self.late_ms)

    async def wait_until_online(self) -> None:
        """Return when `is_online` is true."""
        while not self.is_online:
            await self._may_be_online.wait()

    async def wait_for_recovery(self, outages: int) -> None:
        """Wait until `outages` exceeds the given value and the node can reach the voters again."""
        while self.outages == outages or not self.hears_voters:
            await self._may_be_online.wait()

    async def wait_for_level(self, level: int) -> None:
        """Wait until the mesh has a format level, and the node can reach the voters."""
        while self._me.format_level < level or not self.hears_voters:
            await self._may_be_online.wait()

    def _on_connection_change(self) -> None:
        self.outages += not self._connection.transport.connected
        if self._me.reporting.is_low and self._connection.transport.connected:
            # It may have missed a change, which is not repeated soon.
            self.request_keys()
        self._wake_waiting()

    def _wake_waiting(self) -> None:
        self._may_be_online.set()
        self._may_be_online.clear()

    def require_fresh(self) -> None:
        """Check that the node may send.

        :raises NoQuorum: if no voter confirmed the policy within the grace period
        """
        if not self.may_send():
            raise NoQuorum(
                "no voter has confirmed the policy within the grace period of"
                f" {duration_text(self._trust.policy.record.grace_ms)}",
                fix=f"start a voter: {' or '.join(voter.name for voter in self._trust.voters)}",
                group=GROUP,
            )

    async def _save(self) -> None:
        """Save the replay windows, as after a clean stop."""
        self.saved_keys.save()
        state = self._me.store.restart_state
        if self._me.start_record is not None:
            with contextlib.suppress(OSError):
                await asyncio.to_thread(state.save_windows, self._sealing.opener.replay.save())
