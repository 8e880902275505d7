"""Ends what the holder of an expired grant still has: keys, logins and consumers.

The voter that leads does this for the rights that no other grant of the holder covers, and then marks the
grant in the control log. So it happens once, also if no voter ran at that time. If the leader fails before
the mark, the next one repeats the steps, but rotates no key that is already newer than the grant.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from meshfold_core.concurrency.tasks import all_of
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.login_revoker import LoginRevoker
from meshfold_mesh.voter.policy.policy_rules import (
    Path,
    loses_permissions,
    lost_paths,
    shreddable_below,
    topmost,
)
from meshfold_mesh.voter.state.credential_renewal import (
    GRANTS,
    RENEW_BEFORE_MS,
    is_revoked,
    logged_grant,
    logged_grants,
)
from meshfold_security import Grant, Identity
from meshfold_security.epochs import ANNOUNCED_MS_MAX, DEPTH
from meshfold_security.identity import SKEW_MS

__all__ = ("ENDED", "GrantExpiry")

#: Prefix of the log keys that mark the grants which were ended, before the hash of the grant.
#: The value is the time.
ENDED: Final = "grant-ended/"
#: A grant is ended so long after its time. It is accepted for `SKEW_MS` more, and its last key packet may
#: have an epoch that was announced and begins within two seconds.
DELAY_MS: Final = SKEW_MS + 2_000
#: Its logins are ended so long after its time. By then they open nothing, and a busy holder has had time to
#: fetch a login for its other grants, with which it connects again at once.
LOGIN_DELAY_MS: Final = 15_000
#: Grants that are ended in one round. The keys that it rotates are newer than the other expired grants, too.
ROUND_MAX: Final = 256


class _Loss(NamedTuple):
    """An expired grant with a right that its holder no longer has."""

    grant: Grant
    #: None if its holder is not a member
    holder: Identity | None
    remaining: list[Grant]


class GrantExpiry:
    """Ends expired grants at one voter.

    :param notify: has the node with a tag fetch its grants and a new login
    :param check_consumers: has the consumers deleted that no grant allows
    """

    def __init__(
        self,
        clock: HybridClock,
        known_voters: KnownVoters,
        control: Control,
        clock_check: ClockCheck,
        logins: LoginRevoker,
        *,
        notify: Callable[[bytes], Awaitable[None]],
        check_consumers: Callable[[], None],
    ) -> None:
        self._clock = clock
        self._known_voters = known_voters
        self._control = control
        self._log = control.log
        self._store = control.policy_store
        self._clock_check = clock_check
        self._logins = logins
        self._notify = notify
        self._check_consumers = check_consumers
        self._ending = asyncio.Lock()
        #: when each grant of the log expires, by its hash in hex, so that it is parsed only once
        self._expires_ms: dict[str, int] = {}
        #: the grants whose keys were ended, and whose logins are not yet
        self._keyless: set[str] = set()

    async def end_expired(self) -> None:
        """End the grants that have expired, if this voter leads.

        Call it regularly. Raises as `PolicyStore.change`.
        """
        async with self._ending:
            if not self._control.leads:
                return
            self._read_ends()
            now_ms = self._clock.now_ms()
            if not self._expired(now_ms) and not self._ended_early(now_ms):
                return
            now_ms = await self._agreed_now_ms()
            await self._store.lead()
            self._read_ends()
            for name in self._ended_early(now_ms):
                await self._log.delete(ENDED + name)
            logged = self._log.state.values
            names = [name for name in self._expired(now_ms)[:ROUND_MAX] if GRANTS + name in logged]
            grants = [logged_grant(logged[GRANTS + name].value) for name in names]
            losses = self._losses(grants, now_ms)
            await self._end_keys([loss for loss in losses if loss.grant.hash.hex() not in self._keyless])
            due = [loss for loss in losses if loss.grant.not_after_ms + LOGIN_DELAY_MS <= now_ms]
            await self._end_logins(due)
            waiting = {loss.grant.hash for loss in losses} - {loss.grant.hash for loss in due}
            for name, grant in zip(names, grants, strict=True):
                if grant.hash in waiting:
                    self._keyless.add(name)
                else:
                    await self._log.put(ENDED + name, b"%d" % now_ms)
                    self._keyless.discard(name)

    async def _end_keys(self, losses: Sequence[_Loss]) -> None:
        """Rotate keys, delete consumers, and have the holders fetch a login for the grants that
        they still have.
        """
        if losses:
            async with self._store.choosing_rotations:
                await self._rotate_keys(losses)
            self._check_consumers()
            await all_of(map(self._notify, sorted({loss.grant.tag for loss in losses})))

    def _read_ends(self) -> None:
        known = self._expires_ms
        self._expires_ms = {}
        for key, saved in self._log.state.values.items():
            if key.startswith(GRANTS):
                name = key.removeprefix(GRANTS)
                self._expires_ms[name] = known.get(name) or logged_grant(saved.value).not_after_ms
        # Another leader has finished these, or the clock was set back.
        now_ms = self._clock.now_ms()
        self._keyless = {
            name
            for name in self._keyless & self._expires_ms.keys()
            if self._expires_ms[name] < now_ms and ENDED + name not in self._log.state.values
        }

    def _expired(self, now_ms: int) -> list[str]:
        """The grants whose keys or logins have to be ended."""
        logged = self._log.state.values
        return [
            name
            for name, expires_ms in self._expires_ms.items()
            if expires_ms + (LOGIN_DELAY_MS if name in self._keyless else DELAY_MS) <= now_ms
            and ENDED + name not in logged
        ]

    def _ended_early(self, now_ms: int) -> list[str]:
        """The grants that were ended by a clock that was ahead.

        They get keys again, so they have to be ended again.
        """
        logged = self._log.state.values
        return [
            name
            for name, expires_ms in self._expires_ms.items()
            if now_ms <= expires_ms + SKEW_MS and ENDED + name in logged
        ]

    async def _agreed_now_ms(self) -> int:
        """The time, by the clocks of the other voters if ours is ahead.

        Members are not asked, because they could delay an end.
        """
        ahead_ms = 0
        if len(self._known_voters.voters) > 1:
            await self._clock_check.compare()
            ahead_ms = max(0, self._clock_check.offset_ms or 0)
        return self._clock.now_ms() - ahead_ms

    def _losses(self, expired: Sequence[Grant], now_ms: int) -> list[_Loss]:
        revoked = self._store.record.revoked
        losses: list[_Loss] = []
        for grant in expired:
            if is_revoked(grant, revoked):
                continue
            # One that expires in a moment counts, too: it is ended in its turn.
            remaining = [
                other
                for other in logged_grants(self._log, grant.subject_pub)
                if now_ms < other.not_after_ms + DELAY_MS and not is_revoked(other, revoked)
            ]
            if loses_permissions(grant, remaining) or lost_paths(grant, remaining):
                losses.append(_Loss(grant, self._control.members.by_tag(grant.tag), remaining))
        return losses

    async def _rotate_keys(self, losses: Sequence[_Loss]) -> None:
        """Replace the keys that the holders may have and are not entitled to, in one change of the policy."""
        epochs = self._store.record.epochs
        members_since_ms = self._store.tree.store.members()[-1][1]
        known: set[Path] = set()
        members = False
        for loss in losses:
            lapsed = self._has_lapsed(loss)
            end_ms = loss.grant.not_after_ms
            last_keys_ms = end_ms - RENEW_BEFORE_MS if lapsed else end_ms + DELAY_MS
            paths = lost_paths(loss.grant, loss.remaining)
            for path in (*paths, *shreddable_below(epochs, paths)):
                if not self._began_after(epochs.timeline(path)[-1][0], last_keys_ms):
                    known.add(path)
            if not loss.remaining and not lapsed and not self._began_after(members_since_ms, last_keys_ms):
                members = True
        # The keys of a shreddable route do not change with those above it.
        outside = {path for path in known if len(path) == DEPTH and epochs.outside(path)}
        if known or members:
            await self._store.rotate(*topmost(known - outside), *sorted(outside), members=members)

    def _has_lapsed(self, loss: _Loss) -> bool:
        """Whether the grant would have been renewed if its holder had asked for keys in its last days."""
        grant = loss.grant
        return loss.holder is not None and self._control.renewal.is_renewable(grant, loss.holder)

    def _began_after(self, since_ms: int, last_keys_ms: int) -> bool:
        """Whether a key is newer than the last keys of a holder.

        One with a date in the future is not known to be.
        """
        return last_keys_ms <= since_ms <= self._clock.now_ms() + ANNOUNCED_MS_MAX

    async def _end_logins(self, losses: Sequence[_Loss]) -> None:
        """Have the broker refuse the logins that were signed while the grants were valid."""
        until_s: dict[Identity, int] = {}
        for loss in losses:
            # Voters sign their own logins.
            if loss.holder is not None and loss.holder.tag not in self._known_voters.replicas:
                last_login_s = (loss.grant.not_after_ms + SKEW_MS) // 1000 + 1
                until_s[loss.holder] = max(until_s.get(loss.holder, 0), last_login_s)
        if until_s:
            await self._logins.end_logins(until_s)
