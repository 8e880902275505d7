"""Voter lists for the test vectors and the fuzzer."""

from dataclasses import replace

from meshfold_security.issuer import Issuer
from meshfold_security.voter_list import Voter, VoterList
from security.tests.parties import LIFE_MS, NOW_MS, Mesh, Party


class VoterLists:
    """A mesh with three voters, and the proposal to remove the last one."""

    def __init__(self) -> None:
        self.mesh = Mesh()
        root = self.mesh.authority
        issuer = Issuer.generate(root, not_before_ms=NOW_MS, not_after_ms=NOW_MS + LIFE_MS)
        self.trust = issuer.trust
        self.previous = [Party(self.mesh, f"voter-{number}") for number in range(3)]
        voters = [Voter(one.identity, issuer.certificate) for one in self.previous[:2]]
        self.proposal = VoterList.propose(root, 7, (one.identity for one in self.previous), voters, NOW_MS)
        self.rebuilt = VoterList.propose(root, 8, (), voters[:1], NOW_MS)

    def signed(self, *signers: Party) -> bytes:
        """The proposal with the signatures of these nodes."""
        signatures = tuple((one.keys.node_pub, self.proposal.sign(one.keys)) for one in signers)
        return replace(self.proposal, signatures=signatures).encode()
