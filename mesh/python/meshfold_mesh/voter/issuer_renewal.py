"""One voter's part in renewing the issuers.

The voter confirms the voter list, and collects the other voters' confirmations. This needs no keys, no grant
and no decision of the log, so it works even after every issuer has expired.
"""

from meshfold_consensus.raft_log import RaftLog
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.voter_list_sync import VoterListSync
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_security.issuer_validity import RENEW_BEFORE_MS

__all__ = ("IssuerRenewal",)


class IssuerRenewal:
    """Extends the validity of the issuers on one voter."""

    def __init__(
        self,
        me: ThisNode,
        known_voters: KnownVoters,
        voter_list: VoterListSync,
        log: RaftLog,
        clock_check: ClockCheck,
    ) -> None:
        self._me = me
        self._known = known_voters
        self._voter_list = voter_list
        self._log = log
        self._clock_check = clock_check

    async def renew_if_due(self) -> None:
        """Confirm the voter list if that is due. Call it periodically at every voter.

        :raises TransportClosed: if the transport was closed
        """
        if self._owes_confirmation() and len(self._known.voters) > 1:
            # A confirmation cannot be withdrawn, so it must not be dated by a clock that is ahead.
            await self._clock_check.compare()
        if self._owes_confirmation():
            self._known.confirm(self._me.keys, self._now_ms())
            await self._voter_list.publish()
        if self._known.issuers_expire_ms - self._now_ms() < RENEW_BEFORE_MS:
            # The confirmation of another voter may have been lost.
            self._voter_list.ask()

    def _owes_confirmation(self) -> bool:
        """Return whether this voter should confirm the list.

        A voter that has lost contact with the majority confirms nothing, because it may have been removed.
        """
        return (
            self._known.owes_confirmation(self._me.keys.node_pub, self._now_ms())
            and self._log.status().leader is not None
        )

    def _now_ms(self) -> int:
        """Return the time, using the other voters' clocks if the local one is ahead.

        Members are not consulted, because they could cut the validity period short.
        """
        ahead_ms = (self._clock_check.offset_ms or 0) if len(self._known.voters) > 1 else 0
        return self._me.clock.now_ms() - max(0, ahead_ms)
