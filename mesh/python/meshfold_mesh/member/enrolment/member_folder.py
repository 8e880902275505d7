"""The folder of a joined node: its keys, identity, grants and login, and the roots it trusts.

sign.key wrap.key login.key   the node's keys, generated here and never sent
join.body                     the join request; sending it again gives the same response
identity, *.grant             issued by the mesh
login.jwt                     login for the broker, replaced before it expires
narrow.jwt                    non-expiring login that can only request a new one,
                              for when the other is rejected
member.json                   mesh, cluster, servers, site, roots, issuers, voters
nats-ca.crt                   the CA of the servers, if the token had one
authority/                    only at a voter: its issuer
"""

import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.files import write_private
from meshfold_mesh.base.state_version import check_state_version
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment.authority_folder import AuthorityFolder
from meshfold_mesh.member.enrolment.enrolment import Enrolment, Predecessors
from meshfold_mesh.member.enrolment.grant_files import (
    disable_grants,
    read_grants,
    read_identity,
    remove_grants,
    save_grants,
)
from meshfold_mesh.member.enrolment.local_enrolment import sign_login
from meshfold_mesh.member.enrolment.restart_state import RestartState
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.transport import Login
from meshfold_mesh.transport.login import check_login, jwt_issued_s
from meshfold_security import Grant, Identity, NodeKeys, Trust

__all__ = ("MEMBER_FILE", "MemberFile", "MemberFolder")


class MemberFile(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """What a joined node knows about its mesh. A join response also contains it."""

    mesh: str
    cluster: bytes
    url: str
    site: str
    identity_root: bytes
    grant_root: bytes
    certificates: tuple[bytes, ...]
    voters: tuple[bytes, ...]
    predecessors: Predecessors | None = None

    @classmethod
    def of(cls, mesh: str, url: str, site: str, trust: Trust, voters: tuple[bytes, ...]) -> MemberFile:
        """Return the file for a new member of the mesh that `trust` describes."""
        return cls(mesh, trust.cluster, url, site, *trust.first_roots, trust.certificates, voters)

    def trust(self) -> Trust:
        """The first roots of the mesh. Later ones are in the file `voter-list`."""
        return Trust(self.cluster, self.identity_root, self.grant_root, self.certificates)


MEMBER_FILE: Final = Codec("node.member", MemberFile, "json")


class MemberFolder(msgspec.Struct, frozen=True):
    """The folder of a joined node. Implements `EnrolmentStore`."""

    path: Path
    keys: NodeKeys
    file: MemberFile
    #: The state that the node persists across restarts.
    restart_state: RestartState

    @classmethod
    def exists(cls, path: Path) -> bool:
        """Whether a node has joined here."""
        return (path / "member.json").exists()

    @classmethod
    def open(cls, path: Path) -> MemberFolder:
        """Open the folder of a node that has joined.

        :raises ConfigError: if none has, or a file cannot be used
        """
        check_state_version(path)
        try:
            file = MEMBER_FILE.decode((path / "member.json").read_bytes())
        except FileNotFoundError:
            raise ConfigError(
                f"no node has joined a mesh in {path}",
                fix="join one: meshfold node join --state-dir DIR",
                item=str(path),
            ) from None
        except OSError as error:
            raise ConfigError(f"cannot read {path}: {error.strerror}", item=str(path)) from error
        except msgspec.MsgspecError as error:
            raise ConfigError(f"{path / 'member.json'} is damaged: {error}", item=str(path)) from None
        return cls(path, NodeKeys.load(path), file, RestartState(path))

    def context(self) -> Context:
        """The context with which nodes and commands find the mesh."""
        identity = read_identity(self.path)
        assert identity is not None
        return Context(
            self.file.mesh,
            self.file.cluster,
            self.file.url,
            self.path,
            None,
            self.file.voters,
            0,
            site=self.file.site,
            member=identity.name,
        )

    def enrolment(self) -> Enrolment:
        """The enrolment of the node.

        :raises ConfigError: if identity or grants are damaged
        """
        try:
            identity = read_identity(self.path)
            grants = read_grants(self.path)
        except (FrameRejected, OSError) as error:
            raise ConfigError(
                f"the node's files in {self.path} are damaged: {error}", item=str(self.path)
            ) from None
        if identity is None:
            raise ConfigError(
                f"no identity in {self.path}", fix="join again in another folder", item="identity"
            )
        if identity.node_pub != self.keys.node_pub:
            raise ConfigError(
                f"{self.path} holds the identity of {identity.name} and the keys of another node",
                fix="run each node in its own folder, and never copy one node's files into another's",
                item="identity",
            )
        return Enrolment(
            self.keys, identity, grants, self.file.trust(), self.file.voters, self, self.file.predecessors
        )

    def login(
        self, subjects: Subjects, now_ms: Callable[[], int], voters: Callable[[], Sequence[bytes]]
    ) -> Login:
        """The stored logins.

        They are read at each connect. A voter signs its own, so it needs no other voter to start.
        """
        narrow = self.path / "narrow.jwt"

        def jwt() -> str:
            with contextlib.suppress(ConfigError):
                authority = AuthorityFolder.open(self.path / "authority")
                own = self.enrolment()
                return sign_login(authority, own.identity, own.grants, subjects, voters(), now_ms())
            return (self.path / "login.jwt").read_text()

        return Login(
            jwt=jwt,
            narrow=narrow.read_text if narrow.exists() else None,
            sign=self.keys.login_sign,
        )

    def save(self, grants: Iterable[Grant], trust: Trust) -> bool:
        """Save grants and issuers that a voter sent. Return whether any grant was new."""
        changed = save_grants(self.path, grants)
        if trust.certificates != self.file.certificates:
            fresh = msgspec.structs.replace(self.file, certificates=trust.certificates)
            write_private(self.path / "member.json", MEMBER_FILE.encode(fresh))
        return changed

    def save_logins(self, login_jwt: str, narrow_jwt: str, grace_s: int, *, has_login: bool) -> bool:
        """Save the logins that a voter sent, unless they are already saved.

        Return whether the normal login is new.

        :param has_login: False if the server rejects the last login. The new one is then accepted regardless
            of the local clock
        :raises FrameRejected: if the login is a bearer token, or expires too late or never; it is not saved
            then
        """
        narrow = self.path / "narrow.jwt"
        # It never expires. A stolen voter could replace it with one that ends with the root key.
        if not narrow.exists():
            write_private(narrow, narrow_jwt.encode())
        last_jwt = (self.path / "login.jwt").read_text()
        if login_jwt == last_jwt:
            return False
        # Guard against a slow clock: the time is at least the issue time of the last login.
        check_login(login_jwt, max(time.time(), jwt_issued_s(last_jwt)) if has_login else None, grace_s)
        write_private(self.path / "login.jwt", login_jwt.encode())
        return True

    def save_identity(self, identity: Identity) -> None:
        """Save a renewed identity."""
        write_private(self.path / "identity", identity.raw)

    def save_voters(self, voters: tuple[bytes, ...]) -> None:
        """Save renewed identities of the voters."""
        fresh = msgspec.structs.replace(MemberFolder.open(self.path).file, voters=voters)
        write_private(self.path / "member.json", MEMBER_FILE.encode(fresh))
        MemberFolder(self.path, self.keys, fresh, self.restart_state).context().save(link=False)

    def remove(self, hashes: Iterable[bytes]) -> None:
        """Remove expired grants."""
        remove_grants(self.path, hashes)

    def disable(self, hashes: Iterable[bytes]) -> None:
        """Disable revoked grants."""
        disable_grants(self.path, hashes)

    def __repr__(self) -> str:
        return f"MemberFolder({self.path}, REDACTED)"
