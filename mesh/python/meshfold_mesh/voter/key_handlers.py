"""Serves the key queries (list, rotate, shred, declare, decide), rotates keys and publishes the policy.

Changes require KEY_ADMIN, and are made by `PolicyStore`.
"""

import asyncio
import re
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import (
    FrameRejected,
    KeyMissing,
    MeshfoldError,
    NoQuorum,
    NotLeader,
    TransportClosed,
    WiringError,
)
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.call import Empty
from meshfold_mesh.protocol.credentials import SHREDDED, ShreddedEpoch
from meshfold_mesh.protocol.keys import (
    KEY_LIST,
    KEY_ROTATE,
    KEY_SHRED,
    EpochList,
    EpochRow,
    RotateKey,
    Rotation,
    Shredding,
    ShredKey,
    rotated_path,
)
from meshfold_mesh.protocol.members import NODE_DECIDE, ChooseCopy, RejectedCopies
from meshfold_mesh.protocol.policy import SignedChange
from meshfold_mesh.protocol.records import Tally
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.members.heard_members import HeardMembers
from meshfold_mesh.voter.policy.key_rotation import AGE_MS_MAX
from meshfold_security import Identity, Opener
from meshfold_security.policy_tracker import HEARTBEAT_MS

__all__ = ("KeyHandlers",)

#: How long a grantee is polled to confirm that it has erased an epoch: the seconds, and the number of
#: queries.
CONFIRM_S: Final = 2.0
CONFIRM_TRIES: Final = 10
#: The delay before expired revocations are first pruned, and the interval after that.
FIRST_PRUNE_MS: Final = 600_000
PRUNE_MS: Final = 6 * 3_600_000


class KeyHandlers:
    """Serves the queries about keys on one voter, and runs the periodic key maintenance."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        opener: Opener,
        requester: Requester,
        handlers: Handlers,
        control: Control,
        policy_sync: PolicySync,
        clock_check: ClockCheck,
    ) -> None:
        self._me = me
        self._trust = trust
        self._opener = opener
        self._requester = requester
        self._control = control
        self._store = control.policy_store
        self._policy_sync = policy_sync
        self._clock_check = clock_check
        #: the tallies that the rotation plan has of each node
        self._counted: dict[bytes, list[Tally]] = {}
        self._heard = HeardMembers(me.clock, trust.directory, control)
        #: shortened at first, so that a voter that restarts often still prunes
        self._pruned_ms = me.clock.mono_ms() - PRUNE_MS + FIRST_PRUNE_MS
        handlers.serve(KEY_LIST, self.listing)
        handlers.serve(KEY_ROTATE, self.rotate)
        handlers.serve(KEY_SHRED, self.shred)
        handlers.serve(NODE_DECIDE, self.decide)

    def start(self, scope: Scope) -> None:
        """From now on, publish the policy, rotate keys and prune revocations whenever this voter leads."""
        scope.every(
            "publishing the policy",
            HEARTBEAT_MS / 1000,
            self._publish,
            problem="the policy is not published",
            quiet=(TransportClosed, KeyMissing, NotLeader, NoQuorum, FrameRejected),
        )
        scope.every(
            "rotating keys",
            HEARTBEAT_MS / 1000,
            self._rotate_due,
            problem="keys that are due are not rotated",
            quiet=(NotLeader, NoQuorum),
        )
        scope.every(
            "pruning revocations",
            HEARTBEAT_MS / 1000,
            self._prune_if_due,
            problem="expired revocations are not pruned",
            quiet=(NotLeader, NoQuorum),
        )

    async def _publish(self) -> None:
        await self._store.lead()
        await self._store.publish()

    async def _prune_if_due(self) -> None:
        clock = self._me.clock
        # If the clock is ahead, revocations that still apply would seem to have expired.
        if (
            self._control.leads
            and clock.mono_ms() - self._pruned_ms > PRUNE_MS
            and self._clock_check.confirmed
        ):
            await self._store.prune(clock.now_ms())
            self._pruned_ms = clock.mono_ms()

    async def _count_frames(self) -> None:
        """Add the frame counters of the last heartbeats to the rotation plan."""
        directory = self._trust.directory
        async for tag in self._heard.due():
            heartbeat = directory.last(tag)
            incarnation = directory.incarnation(tag)
            if heartbeat is None or incarnation is None or self._counted.get(tag) is heartbeat.routes:
                continue
            self._counted[tag] = heartbeat.routes
            # The rate of rotations is limited for a member and its replicas together.
            member = member_of(heartbeat.name).encode()
            for route in heartbeat.routes:
                frames = (route.generation << 24) + route.frame_ctr // 2
                self._store.plan.sealed(parse_address(route.address).tokens, member, incarnation, frames)

    async def _rotate_due(self) -> None:
        await self._count_frames()
        if self._control.leads:
            await self._store.lead()
            async with self._store.choosing_rotations:
                root_age_ms = await self._store.root_age_ms()
                for path in self._store.plan.due(self._me.clock.mono_ms(), root_age_ms):
                    await self._store.rotate(path)

    async def listing(self, sender: Identity, request: Empty) -> EpochList:
        """Handle `key_ls`: list the key tree's epochs, including former ones of shreddable routes."""
        record = self._store.record
        rows = [
            EpochRow(
                node=".".join(rotation.path if len(rotation.path) == 6 else (*rotation.path, ">")),
                epoch=rotation.epoch,
                epochs=list(rotation.vector),
                since_ms=rotation.activate_ms,
                policy_epoch=rotation.policy_epoch,
                shreddable=rotation.shreddable,
                shredded=rotation.shredded,
            )
            for rotation in self._store.listed()
        ]
        next_rotation_ms = self._me.clock.now_ms() + AGE_MS_MAX - await self._store.root_age_ms()
        return EpochList(rows, record.policy_epoch, record.suite, next_rotation_ms)

    async def rotate(self, sender: Identity, request: RotateKey) -> SignedChange[Rotation]:
        """Handle `key_rotate`: begin a new epoch for a route, or for everything below a prefix."""
        path = rotated_path(request)
        before = self._store.packets
        record = await self._store.rotate(path)
        last = record.epochs.rotations[-1]
        rotation = Rotation(
            ".".join(last.path) or ">", last.epoch, last.activate_ms, self._store.packets - before
        )
        return SignedChange(rotation, record.encode())

    async def shred(self, sender: Identity, request: ShredKey) -> SignedChange[Shredding]:
        """Handle `key_shred`: erase an epoch of a shreddable route here and at every grantee.

        The response lists the grantees that confirmed.

        :raises WiringError: if the route is not shreddable
        """
        trust = self._trust
        address = parse_address(request.route)
        record = await self._store.shred(address, request.epoch)
        name = f"{address.text} {request.epoch}"
        confirmed = [self._me.name] if await self._policy_sync.has_shredded(name) else []
        missing: list[str] = []
        for tag in trust.book.holders():
            if tag == self._me.identity.tag or not self._had_keys(tag, address):
                continue
            identity = trust.directory.lookup(tag)
            done = identity is not None and await self._confirms(identity, name)
            (confirmed if done else missing).append(trust.directory.name_of(tag))
        shredding = Shredding(address.short, request.epoch, sorted(set(confirmed)), sorted(set(missing)))
        return SignedChange(shredding, record.encode())

    async def _confirms(self, grantee: Identity, name: str) -> bool:
        """Poll a grantee until it has erased an epoch, because the policy may still be in flight."""
        # A node that has just started can have keys before its first heartbeat has arrived.
        if self._trust.directory.silent(grantee.tag):
            return False
        for _ in range(CONFIRM_TRIES):
            try:
                answer = await self._requester.ask(grantee, SHREDDED, ShreddedEpoch(name))
            except MeshfoldError:
                return False
            if answer.done:
                return True
            await asyncio.sleep(CONFIRM_S / CONFIRM_TRIES)
        return False

    def _had_keys(self, tag: bytes, address: Address) -> bool:
        actions = (Action.META_READ, Action.PAYLOAD_OPEN, Action.OWN, Action.DEBUG_READ)
        return any(self._trust.book.probe(tag, action, address).allowed for action in actions)

    async def decide(self, sender: Identity, request: ChooseCopy) -> SignedChange[RejectedCopies]:
        """Handle `node_decide`: accept one incarnation of a node of which several copies were seen."""
        name = request.node
        identity = self._control.members.by_name(name)
        if identity is None:
            raise WiringError(f"no member named {name!r}", fix="`meshfold node ls` lists them", item=name)
        if not re.fullmatch("[0-9a-fA-F]{16}", request.incarnation):
            raise WiringError(
                "an incarnation has 16 hex digits", fix="`meshfold status` shows them", item="incarnation"
            )
        incarnation = bytes.fromhex(request.incarnation)
        refused = self._opener.starts.rivals(identity.tag, incarnation)
        if not refused:
            raise WiringError(
                f"{incarnation.hex()} is not one of several copies of {name}",
                fix="`meshfold status` names them. If a copy has restarted since,"
                " name the incarnation that it had then",
                item="incarnation",
            )
        record = await self._store.decide_clone(identity.tag, refused)
        return SignedChange(
            RejectedCopies([copy.hex() for copy in refused], record.policy_epoch), record.encode()
        )
