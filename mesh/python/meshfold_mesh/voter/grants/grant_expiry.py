"""Withdraws the keys, logins and consumers that the holder of an expired grant still has.

The leading voter does this for the permissions that no other grant of the holder covers, and then marks the
grant as ended in the control log. It therefore happens once, even if no voter was running when the grant
expired. If the leader fails before writing the marker, the next leader repeats the steps, but does not rotate
a key that is already newer than the grant. Expired grants are not added to the revocations of the policy,
which would grow with every grant. A login does not end with its first grant, because its node would lose its
other routes within the grace period.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from meshfold_core.concurrency.tasks import all_of
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.protocol.field_types import INT64_MAX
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
from meshfold_mesh.voter.state.parsing import in_turns, parse_all
from meshfold_security import Grant, Identity
from meshfold_security.epochs import ANNOUNCED_MS_MAX, DEPTH
from meshfold_security.identity import SKEW_MS

__all__ = ("ENDED", "GrantExpiry")

#: The prefix of the log keys that mark ended grants. It is followed by the grant's hash, and the value is the
#: time.
ENDED: Final = "grant-ended/"
#: A grant is ended this long after it expires. It is still accepted for `SKEW_MS`, and no key packet gives it
#: an epoch that begins later. Two further seconds allow for the leader's hybrid clock.
DELAY_MS: Final = SKEW_MS + 2_000
#: Its logins are revoked this long after it expires. By then they give access to nothing, and a busy holder
#: has had time to fetch a login for its other grants, so it can reconnect immediately.
LOGIN_DELAY_MS: Final = 15_000
#: The maximum grants that are ended in one round. The keys that a round rotates are also newer than the
#: remaining expired grants.
ROUND_MAX: Final = 256


class _Loss(NamedTuple):
    """An expired grant with a permission that its holder no longer has."""

    grant: Grant
    #: None if its holder is not a member
    holder: Identity | None
    remaining: list[Grant]


class GrantExpiry:
    """Ends expired grants on one voter.

    :param notify: tells the node with a tag to fetch its grants and a new login
    :param check_consumers: triggers the deletion of the consumers that no grant allows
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
        #: the grants whose keys were rotated, but whose logins are not revoked yet
        self._keyless: set[str] = set()
        #: the grants whose record or marker has changed since `_read_ends`
        self._changed: set[str] = set()
        #: Between these times, no grant is due, and none was ended too early.
        self._quiet_after_ms = 0
        self._quiet_until_ms = INT64_MAX
        for prefix in (GRANTS, ENDED):
            self._log.state.observe(prefix, lambda key, *_: self._changed.add(key.partition("/")[2]))

    async def end_expired(self) -> None:
        """End the grants that have expired, if this voter leads.

        Call it periodically. Raises the same errors as `PolicyStore.change`.
        """
        async with self._ending:
            await self._read_ends()
            now_ms = self._clock.now_ms()
            if not self._control.leads or self._quiet_after_ms < now_ms < self._quiet_until_ms:
                return
            if not self._expired(now_ms) and not self._ended_early(now_ms):
                self._quiet_after_ms = 0
                self._quiet_until_ms = INT64_MAX
                for name in self._expires_ms:
                    self._limit_quiet_time(name)
                return
            now_ms = await self._agreed_now_ms()
            await self._store.lead()
            await self._read_ends()
            for name in self._ended_early(now_ms):
                await self._log.delete(ENDED + name)
            logged = self._log.state.values
            names = [name for name in self._expired(now_ms)[:ROUND_MAX] if GRANTS + name in logged]
            grants = await parse_all(logged_grant, {name: logged[GRANTS + name] for name in names})
            losses = await self._losses(grants, now_ms)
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
        """Rotate keys, delete consumers, and have the holders fetch a login for their other grants."""
        if losses:
            async with self._store.choosing_rotations:
                await self._rotate_keys(losses)
            self._check_consumers()
            await all_of(map(self._notify, sorted({loss.grant.tag for loss in losses})))

    async def _read_ends(self) -> None:
        async for name in in_turns(sorted(self._changed)):
            if (saved := self._log.state.values.get(GRANTS + name)) is None:
                self._expires_ms.pop(name, None)
            else:
                self._expires_ms[name] = self._expires_ms.get(name) or logged_grant(saved.value).not_after_ms
                self._limit_quiet_time(name)
            self._changed.discard(name)
        # Another leader has finished these, or the clock was set back.
        now_ms = self._clock.now_ms()
        self._keyless = {
            name
            for name in self._keyless & self._expires_ms.keys()
            if self._expires_ms[name] < now_ms and ENDED + name not in self._log.state.values
        }

    def _limit_quiet_time(self, name: str) -> None:
        expires_ms = self._expires_ms[name]
        if ENDED + name in self._log.state.values:
            self._quiet_after_ms = max(self._quiet_after_ms, expires_ms + SKEW_MS)
        else:
            self._quiet_until_ms = min(self._quiet_until_ms, expires_ms + DELAY_MS)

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
        """Return the grants that were ended too early by a clock that was ahead.

        They receive keys again, so they must be ended again later.
        """
        logged = self._log.state.values
        return [
            name
            for name, expires_ms in self._expires_ms.items()
            if now_ms <= expires_ms + SKEW_MS and ENDED + name in logged
        ]

    async def _agreed_now_ms(self) -> int:
        """Return the time, using the other voters' clocks if the local one is ahead.

        Members are not consulted, because they could delay an expiry.
        """
        ahead_ms = 0
        if len(self._known_voters.voters) > 1:
            await self._clock_check.compare()
            ahead_ms = max(0, self._clock_check.offset_ms or 0)
        return self._clock.now_ms() - ahead_ms

    async def _losses(self, expired: Sequence[Grant], now_ms: int) -> list[_Loss]:
        losses: list[_Loss] = []
        for grant in expired:
            await asyncio.sleep(0)
            revoked = self._store.record.revoked
            if is_revoked(grant, revoked):
                continue
            # A grant that is about to expire still counts, because it will be ended in its own turn.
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
        async for loss in in_turns(losses):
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
        """Return whether a key request in its last days would have renewed the grant."""
        grant = loss.grant
        return loss.holder is not None and self._control.renewal.is_renewable(grant, loss.holder)

    def _began_after(self, since_ms: int, last_keys_ms: int) -> bool:
        """Return whether a key is newer than a holder's last keys.

        A key that is dated in the future is not known to be newer.
        """
        return last_keys_ms <= since_ms <= self._clock.now_ms() + ANNOUNCED_MS_MAX

    async def _end_logins(self, losses: Sequence[_Loss]) -> None:
        """Have the broker reject the logins that were signed while the grants were valid."""
        until_s: dict[Identity, int] = {}
        for loss in losses:
            # Voters sign their own logins.
            if loss.holder is not None and loss.holder.tag not in self._known_voters.replicas:
                last_login_s = (loss.grant.not_after_ms + SKEW_MS) // 1000 + 1
                until_s[loss.holder] = max(until_s.get(loss.holder, 0), last_login_s)
        if until_s:
            await self._logins.end_logins(until_s)
