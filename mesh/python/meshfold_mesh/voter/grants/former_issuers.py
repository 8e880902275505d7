"""Revokes the issuer of a removed voter, without locking out the nodes that it admitted.

The leader signs a copy of each of that issuer's grants in the control log. Running nodes fetch the copies and
a new identity. After `HANDOVER_S`, the issuer's keys are revoked. A node that was offline receives its copies
when it returns, because the voters recognise its old identity from the log.
"""

import asyncio
from typing import Final

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.enrolment.local_enrolment import operator_of
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.policy.policy_store import NEXT_KEY
from meshfold_mesh.voter.state.credential_renewal import GRANTS, is_revoked, logged_grant
from meshfold_mesh.voter.state.parsing import in_turns
from meshfold_mesh.voter.state.renewal_policy import RENEWABLE
from meshfold_security import Grant, IssuerCertificate

__all__ = ("COPIES", "FormerIssuers", "copies_of")

#: The prefix of the log keys that hold the copy of a grant. It is followed by the hash of the original.
COPIES: Final = "grant-copy/"
#: The log key with the elapsed handover time of each former issuer, so that neither a restart nor a new voter
#: resets it.
SERVED_KEY: Final = "voters/handover"
#: Seconds in which running nodes fetch new credentials.
HANDOVER_S: Final = 60.0
_SERVED: Final = Codec("control.former_issuers", dict[str, float], "json")


def copies_of(log: RaftLog, hashes: set[bytes]) -> set[bytes]:
    """The hashes of these grants, of their copies and of their originals. They are revoked together."""
    pairs = [
        {bytes.fromhex(key.removeprefix(COPIES)), logged_grant(saved.value).hash}
        for key, saved in log.state.snapshot(COPIES).items()
    ]
    copies = set(hashes)
    while more := [pair for pair in pairs if len(pair & copies) == 1]:
        copies.update(*more)
    return copies


class FormerIssuers:
    """Revokes former issuers on the leading voter. Its methods raise the control log's errors.

    :param revoking: held while a grant is revoked
    """

    def __init__(
        self, clock: HybridClock, known_voters: KnownVoters, control: Control, revoking: asyncio.Lock
    ) -> None:
        self._clock = clock
        self._known_voters = known_voters
        self._loop = asyncio.get_running_loop()
        self._control = control
        self._revoking = revoking
        #: for each former issuer, the seconds in which its nodes could fetch new credentials
        self._served_s: dict[str, float] = {}
        self._checked_s = self._loop.time()

    async def copy_grants(self, issuer: IssuerCertificate) -> None:
        """Sign the grants of an issuer again, except for that of the operator at its voter. Idempotent."""
        control = self._control
        operator = control.members.by_name(operator_of(issuer.identity_pub))
        async for saved in in_turns((await control.log.snapshot(GRANTS)).values()):
            if issuer.grant_pub in saved.value:
                grant = logged_grant(saved.value)
                if grant.links[-1].issuer_pub == issuer.grant_pub and (
                    operator is None or operator.tag != grant.tag
                ):
                    async with self._revoking:
                        await self._copy(grant)

    async def _copy(self, grant: Grant) -> None:
        control = self._control
        log = self._control.log
        now_ms = self._clock.now_ms()
        values = log.state.values
        name = grant.hash.hex()
        renewal_policy = values.get(RENEWABLE + name)
        expired = grant.not_after_ms < now_ms
        if is_revoked(grant, control.policy_store.record.revoked) or (expired and renewal_policy is None):
            return
        if COPIES + name not in values:
            await log.compare_and_set(COPIES + name, control.authority.issuer.copy_of(grant).raw, 0)
        copy = logged_grant(log.state.values[COPIES + name].value)
        if GRANTS + copy.hash.hex() not in values:
            if renewal_policy is not None:
                await log.put(RENEWABLE + copy.hash.hex(), renewal_policy.value)
            await log.put(GRANTS + copy.hash.hex(), copy.raw)

    def _count_time(self, former: list[IssuerCertificate], logged: dict[str, float]) -> None:
        """Count the handover time only while nodes can fetch their copies.

        That requires a leader and a finished removal. Later voter changes do not delay it.
        """
        log = self._control.log
        now_s = self._loop.time()
        step_s = now_s - self._checked_s if log.status().leader is not None else 0.0
        counted = {name: seconds + step_s for name, seconds in self._served_s.items()}
        self._checked_s = now_s
        self._served_s = {
            name: max(counted.get(name, 0.0), logged.get(name, 0.0))
            for name in (certificate.identity_pub.hex() for certificate in former)
            if name in counted or name in logged or NEXT_KEY not in log.state.values
        }

    async def revoke_due(self) -> None:
        """Revoke the issuers whose time is over, if this voter leads. Call it periodically at every voter."""
        known = self._known_voters
        store = self._control.policy_store
        log = self._control.log
        former = known.former_issuers()
        saved = log.state.values.get(SERVED_KEY)
        logged = _SERVED.decode(saved.value) if saved is not None else {}
        self._count_time(former, logged)
        if not self._control.leads:
            return
        if self._served_s != logged:
            # A new leader may not have applied the last value yet.
            version = saved.version if saved is not None else 0
            await log.compare_and_set(SERVED_KEY, _SERVED.encode(self._served_s), version)
        over = {name for name, seconds in self._served_s.items() if seconds >= HANDOVER_S}
        due = [certificate for certificate in former if certificate.identity_pub.hex() in over]
        if not due:
            return
        await store.lead()
        due = [certificate for certificate in due if not known.has_issuer(certificate.identity_pub)]
        for issuer in due:
            await self.copy_grants(issuer)
        # Rotate all keys, because until now the issuer could grant itself any key.
        await store.rotate_all(
            frozenset(key for certificate in due for key in (certificate.identity_pub, certificate.grant_pub))
        )
