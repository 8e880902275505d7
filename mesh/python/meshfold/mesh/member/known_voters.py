"""`KnownVoters`: who the voters are, as far as one node knows. The number of its voter list never goes back."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from meshfold.core.errors import ConfigError, FrameRejected
from meshfold.mesh.member.context import Context
from meshfold.mesh.member.directory import Directory
from meshfold.mesh.member.enrolment.voter_state import PROPOSALS_MAX, VoterState, saved_files
from meshfold.security import IssuerCertificate
from meshfold.security.voter_list import VoterList

__all__ = ("KnownVoters",)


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

    @property
    def number(self) -> int:
        """The number of the voter list; 0 for the founders."""
        return 0 if self.current is None else self.current.number

    def replica_records(self) -> tuple[bytes, ...]:
        """The identity records of the voters and learners."""
        return tuple(replica.raw for replica in self.replicas.values())

    def former_issuers(self) -> list[IssuerCertificate]:
        """The issuers that are still trusted, though no voter or learner has them."""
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
        """Call `listener` after each change of the voters, learners or certificates."""
        self._listeners.append(listener)

    def state(self) -> VoterState:
        """What is known here. It is equal at nodes that know the same."""
        return VoterState(
            b"" if self.current is None else self.current.encode(),
            tuple(proposal.encode() for proposal in self.proposals),
            tuple(sorted(self._directory.trust.certificates)),
        )

    def load(self, context: Context) -> None:
        """Take what the nodes of a state folder have saved.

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
        """Take what is newer in a state from any source.

        :raises FrameRejected: if a newer list is malformed or does not verify; nothing has changed then
        """
        before = self.state()
        if state == before:
            return
        current = self._newest(state.current) if state.current not in (b"", before.current) else self.current
        fresh = [VoterList.parse(raw) for raw in state.proposals if raw not in before.proposals]
        for proposal in fresh:
            proposal.verify(self._directory.trust)
        self.current = current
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

    def _newest(self, raw: bytes) -> VoterList:
        parsed = VoterList.parse(raw)
        if self.current is not None and parsed.number <= self.current.number:
            return self.current
        parsed.verify(self._directory.trust)
        if not parsed.has_majority:
            raise FrameRejected("sig", "no majority of the previous voters signed the voter list")
        return parsed

    def _changed(self) -> None:
        pin = self._directory.pin
        if self.current is not None:
            self.voters = tuple(pin(voter.raw) for voter in self.current.identities)
        self.by_tag = {voter.tag: voter for voter in self.voters}
        proposed = {voter.tag: voter for proposal in self.proposals for voter in proposal.identities}
        self.replicas = self.by_tag | {tag: pin(voter.raw) for tag, voter in proposed.items()}
        for listener in self._listeners:
            listener()
