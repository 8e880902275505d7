"""The server side of elections: granting, renewing and releasing leases.

All elections share one control log. Grants and resignations are log entries under the key `election/<name>`.
Keep-alives stay in memory, so an election with a stable leader writes nothing to the log.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from meshfold_consensus.lease_table import Busy, Leadership, LeaseHolder, LeaseTable, Vacant
from meshfold_consensus.timing import LAN, LeaseTiming
from meshfold_consensus.token import Token, check_name
from meshfold_core.errors import NoQuorum, NotLeader, QueueFull, StoreDamaged
from meshfold_core.ports.clock import Clock
from meshfold_core.ports.control_log import ControlLog
from meshfold_core.record_codec import Codec

__all__ = ("PREFIX", "Elections")

PREFIX: Final = "election/"
#: How many elections can have a leader at the same time, in the whole mesh and for one owner.
#: Further campaigns are rejected until a lease expires.
ELECTIONS_MAX: Final = 4096
ELECTIONS_EACH_MAX: Final = 2048
_LEASE: Final = Codec("control.lease", LeaseHolder, "json")


def _read(key: str, value: bytes) -> LeaseHolder:
    try:
        return _LEASE.decode(value)
    except msgspec.MsgspecError as error:
        raise StoreDamaged(f"the entry {key} of the control log is not a valid lease: {error}") from None


class Elections:
    """Grants, renews and releases leases. It serves requests only while this node is the Raft leader.

    :param has_leader_lease: returns whether a majority of the voters has responded so recently that no other
        voter can have become the Raft leader and granted a lease
    :param owner_of: maps the name of a node to the owner whose quota its elections count against
    """

    def __init__(
        self,
        log: ControlLog,
        clock: Clock,
        *,
        timing: LeaseTiming = LAN,
        has_leader_lease: Callable[[], bool] = lambda: True,
        owner_of: Callable[[str], str] = str,
    ) -> None:
        self._log = log
        self._clock = clock
        #: The lease times of this voter. `LeaseTiming.lasting` adapts them to the duration of a lease.
        self.timing = timing
        self._has_leader_lease = has_leader_lease
        self._owner_of = owner_of
        self._term = log.status().term
        self._table = LeaseTable(timing, self._now_ns(), ELECTIONS_MAX)

    def _now_ns(self) -> int:
        return self._clock.now()[1]

    def _lead(self) -> LeaseTable:
        """Return the lease table of the current term.

        Each term begins with an empty table, filled from the log.
        """
        status = self._log.status()
        if status.leader not in (None, status.node):
            raise NotLeader(
                f"{status.node} is not the leader of group {status.group}",
                fix=f"send the request to {status.leader}",
                group=status.group,
                leader=status.leader,
            )
        if status.leader is None or not self._has_leader_lease():
            raise NoQuorum(
                f"group {status.group} has no leader that a majority follows",
                fix="try again shortly",
                group=status.group,
            )
        if status.term != self._term:
            self._term = status.term
            self._table = LeaseTable(self.timing, self._now_ns(), ELECTIONS_MAX)
        return self._table

    async def _known(self, name: str) -> tuple[LeaseTable, int]:
        """Load the log's entry for `name`, and return the lease table and the entry's version (0 if none)."""
        check_name(name)
        self._lead()
        saved = await self._log.get(PREFIX + name)
        table = self._lead()
        if saved is not None and not table.knows(name):
            table.inherit(name, _read(PREFIX + name, saved.value), saved.version)
        return table, saved.version if saved is not None else 0

    async def campaign(self, name: str, candidate: LeaseHolder) -> Token | Busy:
        """Grant the lease of the election `name` to `candidate` if it is free.

        Returns the fencing token, or `Busy` if another node holds the lease.
        The grant is committed when this returns; its log index is the number of the token.

        :raises NotLeader: if another node leads the voters
        :raises NoQuorum: if the grant could not be committed
        :raises QueueFull: if there are too many elections
        :raises WiringError: if `name` is not a valid name of an election
        """
        table, version = await self._known(name)
        outcome = table.campaign(name, candidate, self._now_ns())
        if not isinstance(outcome, Vacant):
            return outcome
        record = _LEASE.encode(candidate)
        try:
            if version == 0:
                await self._make_room(table, name, candidate)
            index = await self._log.compare_and_set(PREFIX + name, record, version)
            still_leads = self._lead() is table
        except BaseException:
            table.forget(name)
            raise
        if index is None or not still_leads:
            table.forget(name)
            return Busy("", self.timing.keep_alive_ms)
        return table.granted(name, index, self._now_ns())

    async def _make_room(self, table: LeaseTable, new: str, candidate: LeaseHolder) -> None:
        """Delete an expired election if the election `new` would exceed a limit."""
        saved = await self._log.snapshot(PREFIX)
        # The table also has the grants that are still being written.
        holders = table.holders()
        del holders[new]
        # After a change of the leader, the table lacks the elections that nobody has asked about since.
        for key, entry in saved.items():
            if not table.knows(name := key.removeprefix(PREFIX)):
                holders[name] = _read(key, entry.value)
        owner = self._owner_of(candidate.name)
        own: set[str] = set()
        if len(holders) >= ELECTIONS_EACH_MAX:
            own = {name for name, holder in holders.items() if self._owner_of(holder.name) == owner}
        if len(own) >= ELECTIONS_EACH_MAX:
            whose = f"{owner} leads"
            crowd = own
            capacity = ELECTIONS_EACH_MAX
        elif len(holders) >= ELECTIONS_MAX:
            whose = "this mesh already has leaders for"
            crowd = set(holders)
            capacity = ELECTIONS_MAX
        else:
            return
        if self._lead() is not table:
            # The table of an earlier term lacks the renewals of this one.
            raise NoQuorum(
                "the leader of the voters has changed",
                fix="try again shortly",
                group=self._log.status().group,
            )
        for name in sorted(crowd):
            if not table.knows(name):
                table.inherit(name, holders[name], saved[PREFIX + name].version)
        idle = [name for name in table.idle(self._now_ns()) if name in crowd]
        if not idle:
            raise QueueFull(
                f"{whose} {capacity} elections, which is the maximum",
                fix="resign from an election that is no longer needed",
                capacity=capacity,
                route="",
            )
        with table.evicting(idle[0]):
            await self._log.delete(PREFIX + idle[0])

    async def keep_alive(self, name: str, holder_id: str, number: int) -> None:
        """Renew the lease of the node `holder_id`, whose token has this number.

        Nothing is written to the log.

        :raises Fenced: if the lease has ended
        :raises NotLeader: if another node leads the voters
        :raises NoQuorum: if this node is not followed by a majority of the voters
        """
        table = self._lead()
        if not table.knows(name):
            table, _ = await self._known(name)
        table.keep_alive(name, holder_id, number, self._now_ns())

    async def resign(self, name: str, holder_id: str, number: int) -> bool:
        """Free the lease, so that another node can lead at once.

        Returns whether the lease was held with this token. Raises the same errors as `campaign`.
        """
        table, _ = await self._known(name)
        if not table.resigned(name, holder_id, number):
            return False
        await self._log.delete(PREFIX + name)
        return True

    async def step_down(self, name: str) -> Leadership | None:
        """End the current leadership and let other candidates campaign first.

        Returns the leadership that ended, or None if there was none. Raises the same errors as `campaign`.
        """
        table, _ = await self._known(name)
        return table.step_down(name, self._now_ns())

    async def current(self, name: str) -> Leadership | None:
        """Return the current leader of the election, or None. Raises the same errors as `campaign`."""
        table, _ = await self._known(name)
        return table.current(name, self._now_ns())

    async def all(self) -> list[Leadership]:
        """Return the leaders of all elections that have one, sorted by name.

        Raises the same errors as `campaign`.
        """
        names = [key.removeprefix(PREFIX) for key in await self._log.snapshot(PREFIX)]
        leaderships = [await self.current(name) for name in names]
        return [leadership for leadership in leaderships if leadership is not None]
