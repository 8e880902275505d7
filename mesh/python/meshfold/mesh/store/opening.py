"""`StoredOpener`: verifies and opens the stored frames of this mesh. It waits for proofs and keys that can still come."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from typing import Any, Final

from meshfold.core import Route
from meshfold.core.errors import GrantDenied, KeyMissing
from meshfold.core.model.problems import Problems
from meshfold.core.model.registry import Action
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.member.policy_sync import PolicySync
from meshfold.mesh.member.sealing import Sealing
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.store.entry import is_for_reader
from meshfold.mesh.store.frames import StoredFrame
from meshfold.mesh.store.numbering import Numbering
from meshfold.mesh.store.proofs import Proofs
from meshfold.mesh.store.schemas import StoredSchemas
from meshfold.security import Header, Keyring, Opened
from meshfold.security.epochs import unpack_vector

__all__ = ("KEY_POLL_S", "StoredOpener", "key_is_gone")

#: Seconds between two attempts to open a frame whose key is missing.
KEY_POLL_S: Final = 0.1
#: Attempts before the key of an earlier epoch counts as not granted, and before an epoch counts as one that does not exist.
PAST_KEY_ATTEMPTS: Final = 10
NEXT_KEY_ATTEMPTS: Final = 900
#: Attempts after which a missing key is a problem.
PROBLEM_ATTEMPTS: Final = 50
#: An attempt counts only if the voters were heard within this time.
VOTERS_HEARD_MS: Final = 15_000


def _is_shredded(keyring: Keyring, route: Route[Any], header: Header) -> bool:
    epoch = (route.addr.tokens, unpack_vector(header.key_epochs))
    return any(raised.shredded and (raised.path, raised.vector) == epoch for raised in keyring.epochs.raises)


def key_is_gone(
    me: ThisNode, trust: MeshTrust, keyring: Keyring, route: Route[Any], header: Header, attempts: int
) -> bool:
    """Whether the epoch of a frame was shredded, or never existed.

    :raises GrantDenied: if it has ended, and this node was not given its key
    """
    vector = unpack_vector(header.key_epochs)
    tokens = route.addr.tokens
    epochs = keyring.epochs
    name = me.identity.name
    if _is_shredded(keyring, route, header):
        return True
    current = epochs.vector(tokens, me.clock.now_ms())
    if vector < current and attempts >= PAST_KEY_ATTEMPTS:
        # A grant to read since a time gives no key that began before, whatever may be replayed.
        limited = any(
            trust.book.opens_since(me.identity.tag, action, route.addr)
            for action in (Action.META_READ, Action.PAYLOAD_OPEN)
        )
        reading = " --action META_READ --action PAYLOAD_OPEN" if limited else ""
        raise GrantDenied(
            f"{name} may not REPLAY_READ {route.text}: events of policy epoch {header.policy_epoch} are stored"
            " under a key that was replaced",
            fix=f"to allow it, run: meshfold grant issue {name} {route.text}{reading} --action REPLAY_READ"
            f" --caveat epochs=0..{trust.policy_epoch}",
            principal=name,
            action="REPLAY_READ",
            route=route.text,
            because="no grant includes that key, or it is older than the newest 1,024 that the grants include",
        )
    return vector > current and attempts >= NEXT_KEY_ATTEMPTS


class StoredOpener:
    """Opens frames for all readers of one node."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        policy_sync: PolicySync,
        proofs: Proofs,
        problems: Problems,
        schemas: StoredSchemas,
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._policy_sync = policy_sync
        self._proofs = proofs
        self._problems = problems
        self.schemas = schemas
        #: An unknown epoch in an entry from before this time has never existed, because the voters were heard long enough since.
        self._settled_ns = 0

    def action_for(self, route: Route[Any]) -> Action:
        """Return the right with which this node can read the most of a route."""
        allowed = (
            action
            for action in (Action.PAYLOAD_OPEN, Action.OWN)
            if self._trust.book.probe(self._me.identity.tag, action, route.addr).allowed
        )
        return next(allowed, Action.META_READ)

    async def take(self, frame: StoredFrame, action: Action, numbering: Numbering) -> Batch | None:
        """Return the batch of a frame, if it is whole and new to a reader with this right. Raises as `open`."""
        opened = await self.open(frame, action, numbering)
        if opened is None:
            return None
        description = await self.schemas.describe(frame.route, opened.header.schema_id)
        whole = numbering.whole(frame.route, opened)
        return None if whole is None else numbering.add(frame.entry, frame.route, whole, description)

    async def open(self, frame: StoredFrame, action: Action, numbering: Numbering) -> Opened | None:
        """Open a frame, and wait for its key if that can still come. Return None if it is not needed or never will.

        :raises GrantDenied: if this node does not have the right, or needs REPLAY_READ for the frame
        :raises FrameRejected: if the frame is not valid, or its writer was not entitled
        """
        route = frame.route
        self._trust.require(action, route)
        header = Header.parse(frame.data)
        payloads = action is not Action.META_READ
        if not is_for_reader(header, payloads=payloads):
            return None
        sender = await self._proofs.writer(route.addr, header.sender_tag, frame.entry)
        began_ns = self._me.clock.now_ms() * 10**6
        subject = f"key for {id(numbering)}"
        attempts = 0
        try:
            for looks in itertools.count():
                with contextlib.suppress(KeyMissing):
                    return self._sealing.opener.open_stored(
                        route.addr, frame.data, sender, route.secrecy, payloads=payloads
                    )
                attempts += self._trust.policy.in_grace(self._me.clock.mono_ms(), VOTERS_HEARD_MS)
                if numbering.has(route, header) or self._give_up(frame, header, numbering, attempts):
                    break
                if looks == PROBLEM_ATTEMPTS:
                    what = (
                        f"a reader of {route.text} waits for the key of events that {sender.name} has stored"
                    )
                    self._problems.report(subject, what, fix="check that this node reaches the voters")
                self._policy_sync.request_keys()
                await asyncio.sleep(KEY_POLL_S)
        finally:
            self._problems.clear(subject)
        if attempts >= NEXT_KEY_ATTEMPTS:
            self._settled_ns = max(self._settled_ns, began_ns)
        return None

    def _give_up(self, frame: StoredFrame, header: Header, numbering: Numbering, attempts: int) -> bool:
        """Pass a frame if its key will never come. A writer that invents many epochs makes the reader wait only once."""
        keyring = self._sealing.keyring
        route = frame.route
        is_ahead = unpack_vector(header.key_epochs) > keyring.epochs.vector(
            route.addr.tokens, self._me.clock.now_ms()
        )
        is_settled = is_ahead and frame.entry.time_ns < self._settled_ns
        if not is_settled and not key_is_gone(self._me, self._trust, keyring, route, header, attempts):
            return False
        numbering.add_unreadable(route, header, shredded=_is_shredded(keyring, route, header))
        return True
