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
        self.by_tag = {one.tag: one for one in self.voters}
        #: the voters and learners by tag; they keep the control log
        self.replicas = dict(self.by_tag)
        self._listeners: list[Callable[[], None]] = []

    @property
    def number(self) -> int:
        """The number of the voter list; 0 for the founders."""
        return 0 if self.current is None else self.current.number

    def replica_records(self) -> tuple[bytes, ...]:
        """The identity records of the voters and learners."""
        return tuple(one.raw for one in self.replicas.values())

    def former_issuers(self) -> list[IssuerCertificate]:
        """The issuers that are still trusted, though no voter or learner has them."""
        certificates = map(IssuerCertificate.parse, self._directory.trust.certificates)
        return [one for one in certificates if not self.has_issuer(one.identity_pub)]

    def has_issuer(self, identity_pub: bytes) -> bool:
        """Whether a voter or learner has the issuer with this key. True while there is no voter list."""
        return self.current is None or any(
            voter.certificate.identity_pub == identity_pub
            for one in (self.current, *self.proposals)
            for voter in one.voters
        )

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` after each change of the voters, learners or certificates."""
        self._listeners.append(listener)

    def state(self) -> VoterState:
        """What is known here. It is equal at nodes that know the same."""
        return VoterState(
            b"" if self.current is None else self.current.encode(),
            tuple(one.encode() for one in self.proposals),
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
        for one in fresh:
            one.verify(self._directory.trust)
        self.current = current
        proposals = {one.head(): one for one in (*fresh, *self.proposals) if one.number > self.number}
        self.proposals = tuple(proposals[head] for head in sorted(proposals)[-PROPOSALS_MAX:])
        listed = [voter for one in (current, *self.proposals) if one is not None for voter in one.voters]
        self._directory.add_certificates({*state.certificates, *(one.certificate.raw for one in listed)})
        if self.state() != before:
            self._changed()

    def _newest(self, raw: bytes) -> VoterList:
        found = VoterList.parse(raw)
        if self.current is not None and found.number <= self.current.number:
            return self.current
        found.verify(self._directory.trust)
        if not found.has_majority:
            raise FrameRejected("sig", "no majority of the previous voters signed the voter list")
        return found

    def _changed(self) -> None:
        pin = self._directory.pin
        if self.current is not None:
            self.voters = tuple(pin(one.raw) for one in self.current.identities)
        self.by_tag = {one.tag: one for one in self.voters}
        proposed = {one.tag: one for proposal in self.proposals for one in proposal.identities}
        self.replicas = self.by_tag | {tag: pin(one.raw) for tag, one in proposed.items()}
        for listener in self._listeners:
            listener()
