"""Local enrolment: a process that can read a mesh's authority becomes a member under any name it chooses.

The name determines the first grant. A node owns the routes whose owner token is its name. In an open mesh, it
may also read everything, make and serve every call, lead every election, run every consumer, and publish on
`shared/>`. `operator` may administer everything. A name that begins with `link-` may run the links, and store
what other sites send. Reserved names are rejected. The rules add further grants.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from meshfold_consensus import election_address
from meshfold_core.errors import ConfigError
from meshfold_core.model.address import escape_token
from meshfold_core.model.registry import LAYERS, PLANES, Action
from meshfold_mesh.base.files import write_private
from meshfold_mesh.base.folders import lock_folder
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment.authority_folder import LOGIN_S_MAX, AuthorityFolder
from meshfold_mesh.member.enrolment.enrolment import Enrolment
from meshfold_mesh.member.enrolment.grant_files import (
    REVOKED_SUFFIX,
    disable_grants,
    read_grants,
    read_identity,
    remove_grants,
    save_grants,
)
from meshfold_mesh.member.enrolment.permissions import permissions
from meshfold_mesh.member.enrolment.restart_state import RestartState
from meshfold_mesh.member.enrolment.voter_state import ever_changed
from meshfold_mesh.protocol.site_names import LINK_PREFIX, LINKS_ELECTION, MIRRORS
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.rules.reserved_names import RESERVED_NAMES, reject_reserved_name
from meshfold_mesh.rules.verbs import ADMIN, CALLS, READING, capabilities_of, route_pattern
from meshfold_mesh.transport import Login
from meshfold_security import Capability, Grant, Identity, NodeKeys, Trust

__all__ = (
    "capabilities_for",
    "check_voters",
    "enrol_locally",
    "enrol_without_grant",
    "grant_locally",
    "identity_of",
    "local_identity",
    "local_voters",
    "own_all_routes",
)

OPERATOR = "operator"
#: In an open mesh, every node may publish the routes of this owner.
SHARED_OWNER = "shared"
IDENTITY_MS = 365 * 86_400_000
GRANT_MS = 30 * 86_400_000
#: Logins are valid for a day, and renewed after two thirds of it.
LOGIN_S = LOGIN_S_MAX
VOTERS_MAX = 7
_OWNS_ALL = "owns-all-routes"


class LocalEnrolmentStore:
    """Stores an enrolment beside the authority, which signs its logins. Implements `EnrolmentStore`."""

    def __init__(self, authority: AuthorityFolder, folder: Path, keys: NodeKeys) -> None:
        self._authority = authority
        self._folder = folder
        #: The state that the node persists across restarts.
        self.restart_state = RestartState(folder)
        self._keys = keys

    def login(
        self, subjects: Subjects, now_ms: Callable[[], int], voters: Callable[[], Sequence[bytes]]
    ) -> Login:
        """Return a login that is signed again on each connect."""
        identity = read_identity(self._folder)
        assert identity is not None
        saved = self._folder / "login.jwt"

        def jwt() -> str:
            if saved.exists() and not self._authority.has_signer_of(text := saved.read_text()):
                return text
            return sign_login(
                self._authority, identity, read_grants(self._folder), subjects, voters(), now_ms()
            )

        # Only in a mesh with a voter list can the keys of this folder have been replaced without it.
        may_be_outdated = ever_changed(self._folder.parents[1])
        narrow = partial(narrow_login, self._authority, identity) if may_be_outdated else None
        return Login(jwt=jwt, narrow=narrow, sign=self._keys.login_sign)

    def save(self, grants: Iterable[Grant], trust: Trust) -> bool:
        """Save grants. Return whether any was new."""
        return save_grants(self._folder, grants)

    def save_logins(self, login_jwt: str, narrow_jwt: str, grace_s: int, *, has_login: bool) -> bool:
        """Save a login only if this machine cannot sign it itself, because its voter was removed."""
        if not login_jwt or self._authority.has_signer_of(login_jwt):
            return False
        write_private(self._folder / "login.jwt", login_jwt.encode())
        return True

    def save_identity(self, identity: Identity) -> None:
        """Save a renewed identity."""
        write_private(self._folder / "identity", identity.raw)

    def save_voters(self, voters: tuple[bytes, ...]) -> None:
        """Do nothing: the voters' identities are in folders of this machine already."""

    def remove(self, hashes: Iterable[bytes]) -> None:
        """Remove expired grants."""
        remove_grants(self._folder, hashes)

    def disable(self, hashes: Iterable[bytes]) -> None:
        """Disable revoked grants."""
        disable_grants(self._folder, hashes)


def extension_ms(grace_ms: int) -> int:
    """Return how much longer than usual logins and grants must be valid to outlast a grace period."""
    return max(0, grace_ms - LOGIN_S * 1000 // 2)


def operator_of(issuer_pub: bytes) -> str:
    """The name under which commands run at a voter that joined.

    `operator` belongs to the folder where the mesh was created.
    """
    return f"{OPERATOR}-{issuer_pub.hex()[:12]}"


def is_operator(name: str) -> bool:
    """Return whether the commands at a voter run under this name."""
    return re.fullmatch(f"{OPERATOR}(-[0-9a-f]{{12}})?", name) is not None


def sign_login(
    authority: AuthorityFolder,
    identity: Identity,
    grants: Iterable[Grant],
    subjects: Subjects,
    voters: Sequence[bytes],
    now_ms: int,
    grace_ms: int = 0,
) -> str:
    """Sign a login with the permissions of the grants.

    It is valid for a day, or longer to outlast the grace period.
    """
    return authority.mint_login(
        identity.login_pub,
        name=identity.name,
        permissions=permissions(identity, grants, subjects, voters),
        expires_s=(now_ms + extension_ms(grace_ms)) // 1000 + LOGIN_S,
    )


def narrow_login(authority: AuthorityFolder, identity: Identity) -> str:
    """Sign a narrow login, which only permits requesting a new login from the voters.

    It never expires, and is identical each time.
    """
    return authority.mint_scoped_login(
        identity.login_pub, "narrow", identity.tag, name=identity.name, expires_s=None
    )


def local_identity(
    authority: AuthorityFolder, nodes_dir: Path, name: str, now_ms: int, roles: tuple[str, ...]
) -> tuple[NodeKeys, Identity]:
    """Return keys and identity of `name` in `nodes_dir`.

    They are created on first use, and renewed before they expire.

    :raises ConfigError: if they cannot be read
    """
    folder = nodes_dir / escape_token(name)
    known = read_identity(folder)
    if known is not None and not known.due(now_ms):
        return NodeKeys.load(folder), known
    if known is None:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        if not (folder / "start").exists():
            # A full disk or a crash may have left some keys behind. No node has ever used them.
            for path in folder.glob("*.key"):
                path.unlink()
        keys = NodeKeys.generate()
        keys.save(folder)
    else:
        keys = NodeKeys.load(folder)
        roles = known.roles
    identity = authority.issuer.issue_identity(
        node_pub=keys.node_pub,
        wrap_pub=known.wrap_pub if known is not None else keys.wrap_pub,
        channel_pub=known.channel_pub if known is not None else keys.channel_pub,
        login_pub=keys.login_pub,
        name=name,
        roles=roles,
        not_before_ms=now_ms,
        not_after_ms=now_ms + IDENTITY_MS,
    )
    write_private(folder / "identity", identity.raw)
    return keys, identity


def local_voters(
    authority: AuthorityFolder, state_dir: Path, names: Sequence[str], now_ms: int
) -> tuple[bytes, ...]:
    """Return the identity records of the voters in `state_dir`, in the order of `names`.

    :raises ConfigError: if a mesh cannot have these voters
    """
    check_voters(names)
    voters = [
        local_identity(authority, state_dir / "nodes", name, now_ms, ("node", "voter")) for name in names
    ]
    return tuple(identity.raw for _, identity in voters)


def check_voters(names: Sequence[str]) -> None:
    """Check that a mesh can have these voters.

    :raises ConfigError: if there are too many, their number is even, or a name is duplicated or reserved
    """
    for name in names:
        reject_reserved_name(name)
    if len(names) % 2 == 0 or len(names) > VOTERS_MAX or len(set(names)) != len(names):
        raise ConfigError(
            f"{len(names)} voters: {', '.join(names)}",
            fix="name 1, 3, 5 or 7 different nodes: an even number tolerates no more failures than the odd"
            " number below it",
            item="voters",
        )


def capabilities_for(name: str, *, is_open: bool, operator: bool = False) -> tuple[Capability, ...]:
    """The capabilities that a name is granted when it enrols."""
    if name in RESERVED_NAMES:
        return ()
    if name.startswith(LINK_PREFIX) and not operator:
        return (
            Capability(Action.OWN | READING, f"{MIRRORS}.>"),
            Capability(Action.LEAD, election_address(LINKS_ELECTION).text),
        )
    if operator:
        return (ADMIN, *ownership_of(name))
    if is_open:
        all_calls = Capability(Action.WRITE_REQUEST | Action.OWN | Action.DECLARE, f"{CALLS}.>")
        at_sites = Capability(Action.WRITE_REQUEST, "query.site.>")
        # Nodes that replace each other need the same consumers and outputs.
        consumers = Capability(Action.WRITE_REQUEST | Action.OWN, capabilities_of("runs", "*")[0].pattern)
        outputs = Capability(Action.OWN | Action.DECLARE, route_pattern(f"{SHARED_OWNER}/>"))
        everything = Capability(READING | Action.LEAD, ">")
        return (everything, all_calls, at_sites, consumers, outputs, *ownership_of(name))
    # Its events, and its keys in the control log.
    own = (f"{start}.{escape_token(name)}.>" for start in ("read.logical", "state.internal"))
    return (*(Capability(READING, pattern) for pattern in own), *ownership_of(name))


def closed_counterpart(name: str, capabilities: Sequence[Capability]) -> tuple[Capability, ...] | None:
    """Return what replaces capabilities when a mesh is closed, or None if they stay."""
    closed = capabilities_for(name, is_open=False)
    return closed if closed != tuple(capabilities) == capabilities_for(name, is_open=True) else None


def ownership_of(name: str) -> tuple[Capability, ...]:
    """The capabilities to own every route whose owner token is this name."""
    owner = escape_token(name)
    return tuple(
        Capability(Action.OWN, f"{plane}.{layer}.{owner}.>")
        for plane in PLANES
        for layer in LAYERS
        if layer != "site" and (layer != "shadow" or plane == "write")
    )


def enrol_locally(context: Context, name: str, now_ms: int) -> Enrolment:
    """Enrol this process as `name` in the mesh of `context`. A name keeps its keys and identity.

    :raises ConfigError: if the authority's files cannot be read, or the name is reserved
    """
    reject_reserved_name(name)
    # Several commands may be the first to run as `operator`.
    with lock_folder(context.state_dir / "nodes"):
        return _enrol(context, name, now_ms)


def enrol_without_grant(context: Context, name: str, now_ms: int) -> None:
    """Enrol `name`, and disable its first grant in the way that a revocation does. Further grants stay.

    Call it before the node first starts. It raises the errors of `enrol_locally`.
    """
    enrol_locally(context, name, now_ms)
    own = context.state_dir / "nodes" / escape_token(name) / "local.grant"
    if own.exists():
        disable_grants(own.parent, [Grant.parse(own.read_bytes()).hash])


def _enrol(context: Context, name: str, now_ms: int) -> Enrolment:
    assert context.authority_dir is not None
    authority = AuthorityFolder.open(context.authority_dir)
    keys, identity = local_identity(authority, context.state_dir / "nodes", name, now_ms, ("node",))
    capabilities = capabilities_for(
        name,
        is_open=authority.is_open,
        operator=name in (OPERATOR, operator_of(authority.issuer.certificate.identity_pub)),
    )
    folder = context.state_dir / "nodes" / escape_token(name)
    if authority.is_open and (folder / _OWNS_ALL).exists():
        capabilities += (Capability(Action.OWN, "read.>"),)
    # Reuse the same grant on every start, so that revoking it has an effect.
    own = folder / "local.grant"
    revoked = own.with_name(own.name + REVOKED_SUFFIX).exists()
    known = Grant.parse(own.read_bytes()) if own.exists() else None
    holds = known is not None and known.not_after_ms > now_ms and known.capabilities == capabilities
    if capabilities and not revoked and not holds:
        grant = authority.issuer.issue_grant(identity.node_pub, capabilities, not_after_ms=now_ms + GRANT_MS)
        write_private(own, grant.raw)
    store = LocalEnrolmentStore(authority, folder, keys)
    return Enrolment(keys, identity, read_grants(folder), authority.issuer.trust, context.voters, store)


def own_all_routes(state_dir: Path, name: str) -> None:
    """Let the first grant of a node in an open mesh cover the routes of every owner."""
    folder = state_dir / "nodes" / escape_token(name)
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    (folder / _OWNS_ALL).touch()


def grant_locally(context: Context, name: str, capabilities: Sequence[Capability], now_ms: int) -> Grant:
    """Issue a further grant to `name`, and put it into its folder. The node has it from its next start."""
    assert context.authority_dir is not None
    grant = AuthorityFolder.open(context.authority_dir).issuer.issue_grant(
        enrol_locally(context, name, now_ms).identity.node_pub,
        tuple(capabilities),
        not_after_ms=now_ms + GRANT_MS,
    )
    save_grants(context.state_dir / "nodes" / escape_token(name), [grant])
    return grant


def identity_of(context: Context, name: str) -> Identity:
    """Return the identity that was enrolled here as `name`.

    :raises ConfigError: if there is none
    """
    identity = read_identity(context.state_dir / "nodes" / escape_token(name))
    if identity is None:
        raise ConfigError(
            f"no node named {name!r} was ever enrolled here", fix="`meshfold status` lists them", item=name
        )
    return identity
