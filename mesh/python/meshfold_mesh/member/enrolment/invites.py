"""The issuer's record of join tokens, and of the requests that used them.

Each token has a file that is named after its id. A token is bound to the first valid request: that request
receives the same response until the token expires, and any other request is rejected. A fleet token is bound
to a fixed number of requests.

Tokens can be created and withdrawn here while no voter is running. The voters copy these changes to the
control log, which then decides about each use. Each use of a fleet token gets its own identity, because two
nodes with one identity count as a clone, and nobody could tell which of them did something.
"""

import fnmatch
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.files import as_config_error, write_private
from meshfold_mesh.member.enrolment.authority_folder import AuthorityFolder
from meshfold_mesh.protocol.members import InviteRow, PutInvite
from meshfold_mesh.protocol.subjects import cluster_text
from meshfold_mesh.rules.reserved_names import reject_reserved_name
from meshfold_mesh.transport.broker.jwt import public_key
from meshfold_security import Capability, IssuerCertificate
from meshfold_security.join import SECRET_BYTES, JoinToken

__all__ = ("INVITE_RECORD", "Invite", "Invites")

INVITES_MAX: Final = 10_000
#: An expired invite is retained for this long, because the clock that expired it may be wrong.
KEPT_MS: Final = 30 * 86_400_000
#: The maximum nodes that one token may admit. Each is stored with its response.
USES_MAX: Final = 1000
#: Appended to the name of a withdrawn token's file.
WITHDRAWN: Final = ".withdrawn"
PROOF_DOMAIN: Final = b"MF1 invite"


class Admission(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A request that used a token, and the response to it."""

    body: bytes
    document: bytes


class Invite(msgspec.Struct, forbid_unknown_fields=True):
    """A token, the capabilities it grants, and the requests that used it."""

    token: JoinToken
    #: (actions, pattern) of the new node's grant.
    #: A node of a fleet gets what its own name is granted instead.
    capabilities: list[tuple[int, str]]
    uses: int = 1
    admissions: list[Admission] = []

    def admission(self, body: bytes) -> Admission | None:
        """The admission of the request with this body, if it used the token."""
        return next((admission for admission in self.admissions if admission.body == body), None)

    @property
    def spent(self) -> bool:
        """Whether the token has no uses left."""
        return len(self.admissions) >= self.uses


INVITE_RECORD: Final = Codec("join.invite", Invite)


class Invites:
    """The invites of an authority's folder."""

    def __init__(self, authority: AuthorityFolder) -> None:
        self._authority = authority
        self._folder = authority.path / "invites"

    def make(
        self,
        *,
        mesh: str,
        name: str,
        roles: tuple[str, ...],
        capabilities: tuple[Capability, ...],
        url: str,
        expires_ms: int,
        uses: int = 1,
    ) -> JoinToken:
        """Create a token for a node of that name, or for `uses` nodes whose names begin with it.

        :raises ConfigError: if there are too many invites or uses, the name is reserved,
            or the folder cannot be written
        """
        reject_reserved_name(name)
        if not 1 <= uses <= USES_MAX:
            raise ConfigError(
                f"a token cannot admit {uses} nodes", fix=f"choose 1 to {USES_MAX}", item="--uses"
            )
        if sum(1 for _ in self._folder.glob("*")) >= INVITES_MAX:
            self._prune(time.time_ns() // 1_000_000)
        if sum(not path.suffix for path in self._folder.glob("*")) >= INVITES_MAX:
            raise ConfigError(
                f"more than {INVITES_MAX} invites",
                fix="withdraw some: meshfold node invite --list, --withdraw ID",
                item="invites",
            )
        issuer = self._authority.issuer
        token = JoinToken(
            mesh=mesh,
            cluster=issuer.cluster,
            authority=issuer.trust.authority_hash,
            join_pub=issuer.certificate.join_pub,
            secret=os.urandom(SECRET_BYTES),
            name=name,
            roles=roles,
            expires_ms=expires_ms,
            url=url,
            fleet=uses > 1,
        )
        key = os.urandom(32)
        jwt = self._authority.mint_scoped_login(
            public_key(key), "join", token.id, name=f"join {name}", expires_s=expires_ms // 1000
        )
        token = msgspec.structs.replace(token, login_key=key, login_jwt=jwt)
        capability_list = [(int(capability.actions), capability.pattern) for capability in capabilities]
        self.save(Invite(token, capability_list, uses))
        return token

    def find(self, token_id: bytes) -> Invite | None:
        """Return the invite of a token, or None.

        :raises ConfigError: if its file is damaged
        """
        path = self._folder / token_id.hex()
        return None if path.with_suffix(WITHDRAWN).exists() else self._read(path)

    def find_withdrawn(self, token_id: bytes) -> Invite | None:
        """Return the invite of a token that was withdrawn here, or None. Raises the same errors as `find`."""
        return self._read(self._folder / f"{token_id.hex()}{WITHDRAWN}")

    def file_names(self) -> set[str]:
        """Return the names of all files, without reading any."""
        try:
            return set(os.listdir(self._folder))
        except FileNotFoundError:
            return set()

    @staticmethod
    def ids_of(file_names: Iterable[str]) -> set[bytes]:
        """Return the ids of the tokens in some files, including withdrawn ones."""
        return {bytes.fromhex(name[:32]) for name in fnmatch.filter(file_names, "[0-9a-f]" * 32 + "*")}

    @staticmethod
    def _read(path: Path) -> Invite | None:
        try:
            return INVITE_RECORD.decode(path.read_bytes())
        except FileNotFoundError:
            return None
        except (OSError, msgspec.MsgspecError) as error:
            raise ConfigError(f"the invite {path} cannot be used: {error}", item=str(path)) from None

    def save(self, invite: Invite) -> None:
        """Write an invite. It is on disk on return.

        :raises ConfigError: if it cannot be written
        """
        path = self._folder / invite.token.id.hex()
        with as_config_error("write the invite"):
            write_private(path, INVITE_RECORD.encode(invite))

    def withdraw(self, beginning: str) -> Invite:
        """Delete the token with this id or id prefix. Nodes that joined with it remain members.

        :raises ConfigError: if no token matches, or several do
        """
        invite = named(self.all(), beginning)
        path = self._folder / invite.token.id.hex()
        write_private(path.with_suffix(WITHDRAWN), path.read_bytes())
        path.unlink(missing_ok=True)
        return invite

    def offer(self, token_id: bytes) -> PutInvite:
        """Return the request that gives a token to the other voters.

        :raises ConfigError: if this folder has no such token
        """
        if (invite := self.find(token_id)) is None:
            raise ConfigError(
                f"there is no token {token_id.hex()}", fix="run `meshfold node invite`", item="token"
            )
        encoded = INVITE_RECORD.encode(invite)
        return PutInvite(encoded, proof=self._authority.issuer.sign_with_certificate(PROOF_DOMAIN, encoded))

    def signer_of(self, request: PutInvite) -> bytes | None:
        """Return the public key of the issuer that offered an invite, or None if the proof is invalid."""
        trust = self._authority.issuer.trust
        try:
            return IssuerCertificate.of_signer(
                request.proof,
                PROOF_DOMAIN,
                request.invite,
                cluster=trust.cluster,
                root_pub=trust.identity_root,
            ).identity_pub
        except FrameRejected:
            return None

    def _prune(self, now_ms: int) -> None:
        """Delete tokens that expired long ago."""
        for path in list(self._folder.iterdir()):
            invite = self._read(path) if path.suffix in ("", WITHDRAWN) else None
            if invite is not None and invite.token.expires_ms + KEPT_MS < now_ms:
                path.unlink(missing_ok=True)

    def all(self) -> list[Invite]:
        """Every invite, in the order of expiry."""
        invites = [
            self.find(bytes.fromhex(path.name)) for path in self._folder.iterdir() if len(path.name) == 32
        ]
        return sorted(
            (invite for invite in invites if invite is not None), key=lambda invite: invite.token.expires_ms
        )


def named(invites: list[Invite], beginning: str) -> Invite:
    """Return the invite whose id has this prefix.

    :raises ConfigError: if no token matches, or several do
    """
    matches = [invite for invite in invites if invite.token.id.hex().startswith(beginning)]
    if len(matches) != 1 or not beginning:
        raise ConfigError(
            f"{beginning!r} matches {len(matches)} tokens",
            fix="`meshfold node invite --list` shows them",
            item="--withdraw",
        )
    return matches[0]


def describe(invite: Invite, now_ms: int) -> InviteRow:
    """An invite without its secret."""
    token = invite.token
    return InviteRow(
        id=token.id.hex(),
        mesh=token.mesh,
        cluster=cluster_text(token.cluster),
        name=token.name,
        roles=list(token.roles),
        expires_ms=token.expires_ms,
        state="used" if invite.spent else ("expired" if now_ms > token.expires_ms else "open"),
        uses=invite.uses,
        used=len(invite.admissions),
    )
