"""Records since when each node has continuously held its permissions to keys.

Grants cannot tell this, because they are replaced. A permission is continuous as long as some grant in the
log covers it that is not revoked, and that is either valid or will be renewed.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.voter.state.credential_renewal import (
    GRANTS,
    grants_with,
    is_revoked,
    logged_grant,
    logged_grants,
)
from meshfold_security import Capability, Grant
from meshfold_security.earlier_keys import HeldPermission, held_permissions
from meshfold_security.identity import SKEW_MS
from meshfold_security.stamps import stamp_ms

__all__ = ("HeldPermissions",)

#: Prefix of the log keys, before the public key of a node in hex.
HELD_SINCE: Final = "held-since/"
_HELD: Final = Codec("control.held_permissions", list[HeldPermission])


class HeldPermissions:
    """The entries of the control log. Only the leading voter changes them.

    :param revoked: returns the revocations in force
    :param is_renewed: returns whether the holder of an expired grant gets a new one on its next request
    """

    def __init__(
        self,
        clock: HybridClock,
        log: RaftLog,
        revoked: Callable[[], frozenset[bytes]],
        is_renewed: Callable[[Grant], bool],
    ) -> None:
        self._clock = clock
        self._log = log
        self._revoked = revoked
        self._is_renewed = is_renewed
        self._changing = asyncio.Lock()
        #: the grants that were recorded here, and may not be in the log yet
        self._coming: list[Grant] = []
        #: the nodes whose entries or grants have changed since `forget_ended` has compared them
        self._unchecked: set[bytes] = set()
        #: the revocations for which it has done that
        self._checked_revoked = frozenset[bytes]()
        log.state.observe(
            HELD_SINCE, lambda key, *_: self._unchecked.add(bytes.fromhex(key[len(HELD_SINCE) :]))
        )
        log.state.observe(GRANTS, self._on_grant)

    def _on_grant(self, key: str, raw: bytes, times: int) -> None:
        if times < 0:
            self._unchecked.add(logged_grant(raw).subject_pub)

    def of(self, node_pub: bytes) -> list[HeldPermission]:
        """Return a node's permissions. Some may have expired, so check its grants as well."""
        saved = self._log.state.values.get(HELD_SINCE + node_pub.hex())
        return [] if saved is None else _HELD.decode(saved.value)

    async def record(self, grant: Grant) -> None:
        """Record the permissions of a grant.

        Call it just before the grant is written to the log. Raises the control log's errors.
        """
        async with self._changing:
            standing = self._standing(grant.subject_pub)
            self._coming.append(grant)
            await self._write(grant.subject_pub, standing, grant.capabilities)

    def _standing(self, node_pub: bytes) -> list[Grant]:
        now_ms = self._clock.now_ms()
        return [
            grant
            for grant in (*logged_grants(self._log, node_pub), *self._still_coming())
            if grant.subject_pub == node_pub
            and (now_ms <= grant.not_after_ms + SKEW_MS or self._is_renewed(grant))
        ]

    def current(self, node_pub: bytes) -> list[HeldPermission]:
        """Return those of a node's permissions that have not ended."""
        return self._changed(self.of(node_pub), self._standing(node_pub), ())

    async def backdate(self, node_pub: bytes, earlier: Iterable[HeldPermission]) -> None:
        """Let a node hold what it has of some permissions since their times. It raises as `record`."""
        async with self._changing:
            await self._write(node_pub, self._standing(node_pub), (), earlier)

    async def forget_ended(self) -> None:
        """Remove the permissions whose grants were revoked or deleted.

        Call it periodically. Raises the control log's errors.
        """
        revoked = self._revoked()
        newly_revoked = await grants_with(self._log, revoked - self._checked_revoked)
        self._unchecked.update(grant.subject_pub for grant in newly_revoked)
        self._checked_revoked = revoked
        for node_pub in sorted(self._unchecked):
            await asyncio.sleep(0)
            async with self._changing:
                coming = [grant for grant in self._still_coming() if grant.subject_pub == node_pub]
                self._unchecked.discard(node_pub)
                try:
                    await self._write(node_pub, [*logged_grants(self._log, node_pub), *coming], ())
                except BaseException:
                    self._unchecked.add(node_pub)
                    raise

    def _still_coming(self) -> list[Grant]:
        now_ms = self._clock.now_ms()
        self._coming = [
            grant
            for grant in self._coming
            if GRANTS + grant.hash.hex() not in self._log.state.values and now_ms <= grant.not_after_ms
        ]
        return self._coming

    def _changed(
        self, held: list[HeldPermission], standing: Iterable[Grant], added: Iterable[Capability]
    ) -> list[HeldPermission]:
        revoked = self._revoked()
        capabilities = [
            capability
            for grant in standing
            if not is_revoked(grant, revoked)
            for capability in grant.capabilities
        ]
        # Rotations are dated by the hybrid clock, which may be ahead of the wall clock.
        return held_permissions(held, capabilities, added, stamp_ms(self._clock.stamp()))

    async def _write(
        self,
        node_pub: bytes,
        standing: Iterable[Grant],
        added: Iterable[Capability],
        earlier: Iterable[HeldPermission] = (),
    ) -> None:
        key = HELD_SINCE + node_pub.hex()
        permissions = self._changed([*self.of(node_pub), *earlier], standing, added)
        if permissions != self.of(node_pub):
            await (self._log.put(key, _HELD.encode(permissions)) if permissions else self._log.delete(key))
