"""The members in the control log: one record for each, and at most one member for each name.

A name belongs to the key that joined under it. Another key can take it after that member was retired, or its identity expired.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from meshfold.consensus import RaftLog
from meshfold.core.errors import ConfigError
from meshfold.mesh.base.clocks import HybridClock
from meshfold.mesh.member.known_voters import KnownVoters
from meshfold.security import Identity

__all__ = ("PREFIX", "MemberRegistry")

PREFIX: Final = "member/"
#: Prefix of the identities that were replaced by those of another issuer.
FORMER: Final = "member-before/"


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
        self._clock = clock
        self._known_voters = known_voters
        self._log = log
        self._revoked = revoked
        self._noting = asyncio.Lock()

    async def all(self) -> list[Identity]:
        """Every member that was not removed, including retired ones.

        :raises NotLeader, NoQuorum: if this voter cannot prove that it leads
        """
        return [Identity.parse(saved.value) for saved in (await self._log.snapshot(PREFIX)).values()]

    def by_name(self, name: str) -> Identity | None:
        """The member that has a name, as far as this voter has applied the log."""
        for voter in self._known_voters.voters:
            if voter.name == name:
                return voter
        text = name.encode()
        for saved in self._log.state.snapshot(PREFIX).values():
            # Avoids parsing most of the other records.
            if text in saved.value and self._holds(identity := Identity.parse(saved.value), name):
                return identity
        return None

    def by_tag(self, tag: bytes) -> Identity | None:
        """The member with a tag, as far as this voter has applied the log."""
        saved = self._log.state.values.get(PREFIX + tag.hex())
        return None if saved is None else Identity.parse(saved.value)

    def is_recorded(self, identity: Identity) -> bool:
        """Whether the log has this very record: as the member's newest, or as the one before, which it may still use."""
        saved = (self._log.state.values.get(prefix + identity.tag.hex()) for prefix in (PREFIX, FORMER))
        return any(entry is not None and entry.value == identity.raw for entry in saved)

    def _holds(self, identity: Identity, name: str) -> bool:
        ended = identity.not_after_ms < self._clock.now_ms()
        return identity.name == name and not ended and identity.node_pub not in self._revoked()

    async def note(self, identity: Identity) -> None:
        """Write the identity of a member, if it is new and its key is not revoked. Call it after `PolicyStore.lead`.

        :raises ConfigError: if another member has its name
        :raises NotLeader, NoQuorum: if it could not be logged
        """
        key = f"{PREFIX}{identity.tag.hex()}"
        async with self._noting:
            known = self._log.state.values.get(key)
            if (known is not None and known.value == identity.raw) or identity.node_pub in self._revoked():
                return
            self.check_free(identity.name, identity.node_pub)
            if known is not None and identity.issuer_pub not in known.value:
                await self._log.put(FORMER + identity.tag.hex(), known.value)
            await self._log.put(key, identity.raw)

    def check_free(self, name: str, node_pub: bytes) -> None:
        """Return if the key may have the name.

        :raises ConfigError: if another member has it
        """
        holder = self.by_name(name)
        if holder is not None and holder.node_pub != node_pub:
            raise ConfigError(
                f"the name {name} belongs to the member {holder.tag.hex()}",
                fix=f"choose another name, or end that membership first: meshfold node retire {holder.tag.hex()}",
                item=name,
            )
