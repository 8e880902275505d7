"""The statement with which a mesh tells another site who its voters are.

Certificates of issuers do not expire at another site, so without this statement a removed voter could keep
signing vouchers. The layout, with sizes in bytes:

    voucher key 32 | signature 64 by the issuer of a listed voter, over the other two parts | voter list
"""

import contextlib
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_security.codec import Reader
from meshfold_security.issuer import Issuer, Trust
from meshfold_security.keys import check_x25519_public, verify
from meshfold_security.voter_list import VoterList

__all__ = ("SiteVoters",)

DOMAIN: Final = b"MT1 voters"


class SiteVoters(NamedTuple):
    """A statement whose signatures have been verified."""

    voters: VoterList
    #: the key for which vouchers to that site are encrypted
    voucher_pub: bytes

    @staticmethod
    def write(issuer: Issuer, voters: VoterList) -> bytes:
        """Sign a statement as a voter. The issuer must have the current enrol key."""
        voucher_pub = issuer.enrol_key.voucher_pub
        return voucher_pub + issuer.sign(DOMAIN, voucher_pub + voters.encode()) + voters.encode()

    @classmethod
    def check(cls, raw: bytes, mesh: Trust) -> SiteVoters:
        """Verify a statement of a mesh.

        :raises FrameRejected: if the list is not in force in that mesh, or none of its voters has signed
        """
        reader = Reader(raw)
        voucher_pub = reader.take(32)
        signature = reader.take(64)
        check_x25519_public(voucher_pub)
        voters = VoterList.parse(raw[reader.at :])
        voters.verify(mesh)
        for voter in voters.voters if voters.has_majority else ():
            with contextlib.suppress(FrameRejected):
                verify(voter.certificate.identity_pub, DOMAIN, voucher_pub + raw[reader.at :], signature)
                return cls(voters, voucher_pub)
        raise FrameRejected("sig", "the voter list is not in force, or none of its voters has sent it")
