"""Tracks the voters as one node knows them. Under one root, its list number never decreases.

It also tracks the validity period of each issuer (`meshfold_security.issuer_validity`). Only confirmations of
the current list count, and they extend only the issuers that this list names.
"""

from collections.abc import Callable, Iterable
from typing import Final

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_core.model.clocks import SystemClock
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.enrolment import AuthorityFolder, MemberFolder
from meshfold_mesh.member.enrolment.voter_state import PROPOSALS_MAX, VoterState, saved_files
from meshfold_security import IssuerCertificate, NodeKeys, Trust
from meshfold_security.identity import SKEW_MS
from meshfold_security.issuer_validity import (
    ISSUER_VALIDITY_MS,
    RENEW_BEFORE_MS,
    Confirmation,
    majority_until_ms,
)
from meshfold_security.voter_list import VoterList

__all__ = ("KnownVoters",)

#: The issuer of a removed voter expires this long after the root key signed a list without it, unless it is
#: revoked sooner.
FORMER_MS: Final = 86_400_000


class KnownVoters:
    """The voters, and the learners: nodes that the root key proposed as voters.

    :param founders: identity records of the voters, which count until a voter list is known
    """

    def __init__(self, directory: Directory, founders: Iterable[bytes]) -> None:
        self._directory = directory
        self.current: VoterList | None = None
        #: proposals for the next list, oldest first
        self.proposals: tuple[VoterList, ...] = ()
        self.voters = tuple(map(directory.pin, founders))
        self.by_tag = {voter.tag: voter for voter in self.voters}
        #: the voters and learners by tag; they keep the control log
        self.replicas = dict(self.by_tag)
        self._listeners: list[Callable[[], None]] = []
        #: called when the root keys were replaced, before the other listeners
        self.on_new_root: list[Callable[[], None]] = []
        #: the newest confirmation of each voter, by its public key
        self._confirmations: dict[bytes, Confirmation] = {}
        #: when the voters' issuers expire, as Unix time in milliseconds
        self.issuers_expire_ms = 0
        self._set_validity()

    @classmethod
    def saved_in(cls, context: Context) -> KnownVoters:
        """Return the voters as they are saved in a state directory, whose node need not run.

        :raises ConfigError: if its files are damaged
        """
        if context.member:
            trust = MemberFolder.open(context.state_dir).file.trust()
        else:
            trust = AuthorityFolder.open(context.state_dir / "authority").issuer.trust
        known = cls(Directory(trust, HybridClock(SystemClock())), context.voters)
        known.load(context)
        return known

    @property
    def number(self) -> int:
        """The number of the voter list; 0 for the founders."""
        return 0 if self.current is None else self.current.number

    @property
    def trust(self) -> Trust:
        """The root keys and the issuers."""
        return self._directory.trust

    def replica_records(self) -> tuple[bytes, ...]:
        """The identity records of the voters and learners."""
        return tuple(replica.raw for replica in self.replicas.values())

    def former_issuers(self) -> list[IssuerCertificate]:
        """The issuers that are still trusted, although they no longer belong to a voter or learner."""
        certificates = map(IssuerCertificate.parse, self._directory.trust.certificates)
        return [certificate for certificate in certificates if not self.has_issuer(certificate.identity_pub)]

    def has_issuer(self, identity_pub: bytes) -> bool:
        """Whether a voter or learner has the issuer with this key. True while there is no voter list."""
        return self.current is None or any(
            voter.certificate.identity_pub == identity_pub
            for voter_list in (self.current, *self.proposals)
            for voter in voter_list.voters
        )

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` after each change to the voters, learners, certificates or validity periods."""
        self._listeners.append(listener)

    def state(self) -> VoterState:
        """The current state, which is equal on nodes that have the same information."""
        return VoterState(
            b"" if self.current is None else self.current.encode(),
            tuple(proposal.encode() for proposal in self.proposals),
            tuple(sorted(self._directory.trust.certificates)),
            tuple(sorted(confirmation.raw for confirmation in self._confirmations.values())),
            self._directory.trust.roots,
        )

    def load(self, context: Context) -> None:
        """Load what the nodes of a state directory have saved.

        :raises ConfigError: if a file cannot be read or is damaged
        """
        for path in saved_files(context.state_dir):
            try:
                self.take(VoterState.decode(path.read_bytes()))
            except (OSError, FrameRejected) as error:
                raise ConfigError(
                    f"{path} cannot be used: {error}",
                    fix="copy this file from another node of the mesh; nothing in it is secret",
                    item=str(path),
                ) from None

    def take(self, state: VoterState) -> None:
        """Merge whatever is newer from an untrusted state.

        :raises FrameRejected: if a newer list or confirmation is malformed or fails verification; nothing is
            changed then, except for valid new root keys
        """
        if state == self.state():
            return
        trust = self._directory.trust.with_roots(state.roots)
        if trust.identity_root != self._directory.trust.identity_root:
            self._follow_rotation(trust, state.current)
        before = self.state()
        current = self._newest(state.current) if state.current not in (b"", before.current) else self.current
        fresh = [VoterList.parse(raw) for raw in state.proposals if raw not in before.proposals]
        for proposal in fresh:
            proposal.verify(self._directory.trust)
        self._confirmations = self._newest_confirmations(current, state.confirmations)
        self.current = current
        self._directory.trust = self._directory.trust.with_roots(state.roots)
        proposals = {
            proposal.head(): proposal
            for proposal in (*fresh, *self.proposals)
            if proposal.number > self.number
        }
        self.proposals = tuple(proposals[head] for head in sorted(proposals)[-PROPOSALS_MAX:])
        listed = [
            voter
            for voter_list in (current, *self.proposals)
            if voter_list is not None
            for voter in voter_list.voters
        ]
        self._directory.add_certificates({*state.certificates, *(voter.certificate.raw for voter in listed)})
        if self.state() != before:
            self._changed()

    def _follow_rotation(self, trust: Trust, raw: bytes) -> None:
        """Discard all that the earlier root keys have signed, whatever its number."""
        current = _in_force(VoterList.parse(raw), trust)
        self._directory.replace_root(trust)
        self._directory.add_certificates(voter.certificate.raw for voter in current.voters)
        self.current = current
        self.proposals = ()
        self._confirmations = {}
        for listener in self.on_new_root:
            listener()
        self._changed()

    def _newest(self, raw: bytes) -> VoterList:
        parsed = VoterList.parse(raw)
        if self.current is not None and parsed.number <= self.current.number:
            return self.current
        return _in_force(parsed, self._directory.trust)

    def _newest_confirmations(
        self, current: VoterList | None, raws: Iterable[bytes]
    ) -> dict[bytes, Confirmation]:
        number = 0 if current is None else current.number
        keys = {voter.node_pub for voter in (self.voters if current is None else current.identities)}
        newest = dict(self._confirmations) if current is self.current else {}
        for confirmation in map(Confirmation.parse, raws):
            known = newest.get(confirmation.node_pub)
            is_newer = known is None or known.until_ms < confirmation.until_ms
            if confirmation.number == number and confirmation.node_pub in keys and is_newer:
                confirmation.verify(self._directory.trust.cluster)
                newest[confirmation.node_pub] = confirmation
        return newest

    def in_term(self, now_ms: int) -> bool:
        """Return whether the voters' issuers are valid at `now_ms`."""
        return now_ms <= self.issuers_expire_ms + SKEW_MS

    def owes_confirmation(self, node_pub: bytes, now_ms: int) -> bool:
        """Whether the node with this key is a voter, and should confirm the list again."""
        last = self._confirmations.get(node_pub)
        until_ms = max(self._first_expiry_ms(), 0 if last is None else last.until_ms)
        return until_ms - now_ms < RENEW_BEFORE_MS and any(
            voter.node_pub == node_pub for voter in self.voters
        )

    def confirm(self, keys: NodeKeys, now_ms: int) -> None:
        """Confirm the current list for another validity period, as the voter with these keys."""
        confirmation = Confirmation.issue(
            keys, self._directory.trust.cluster, self.number, now_ms + ISSUER_VALIDITY_MS
        )
        self.take(VoterState(confirmations=(confirmation.raw,)))

    def _first_expiry_ms(self) -> int:
        """Return the end of the validity period that the root key gave the voters."""
        if self.current is not None:
            return self.current.issued_ms + ISSUER_VALIDITY_MS
        certificates = map(IssuerCertificate.parse, self._directory.trust.certificates)
        return min((certificate.not_after_ms for certificate in certificates), default=0)

    def _set_validity(self) -> None:
        confirmed_ms = majority_until_ms(self._confirmations.values(), len(self.voters))
        self.issuers_expire_ms = max(self._first_expiry_ms(), confirmed_ms)
        former_ms = 0 if self.current is None else self.current.issued_ms + FORMER_MS
        terms: dict[bytes, int] = {}
        for certificate in map(IssuerCertificate.parse, self._directory.trust.certificates):
            extended_ms = self.issuers_expire_ms if self.has_issuer(certificate.identity_pub) else former_ms
            for key in (certificate.identity_pub, certificate.grant_pub):
                terms[key] = max(certificate.not_after_ms, extended_ms)
        self._directory.terms = terms

    def _changed(self) -> None:
        pin = self._directory.pin
        if self.current is not None:
            self.voters = tuple(pin(voter.raw) for voter in self.current.identities)
        self.by_tag = {voter.tag: voter for voter in self.voters}
        proposed = {voter.tag: voter for proposal in self.proposals for voter in proposal.identities}
        self.replicas = self.by_tag | {tag: pin(voter.raw) for tag, voter in proposed.items()}
        self._set_validity()
        for listener in self._listeners:
            listener()


def _in_force(voters: VoterList, trust: Trust) -> VoterList:
    voters.verify(trust)
    if not voters.has_majority:
        raise FrameRejected("sig", "no majority of the previous voters signed the voter list")
    return voters
