"""Implements `meshfold init`.

It creates the authority, the voters and the context of a mesh, and the configuration of its nats-server.
"""

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from meshfold_core.browser_checks import is_loopback
from meshfold_core.errors import ConfigError
from meshfold_core.model.address import escape_token
from meshfold_mesh.base.files import as_config_error, write_private
from meshfold_mesh.base.folders import state_folder
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment.authority_folder import AuthorityFolder, RootLock
from meshfold_mesh.member.enrolment.grant_files import read_identity, save_grants
from meshfold_mesh.member.enrolment.local_enrolment import (
    GRANT_MS,
    capabilities_for,
    check_voters,
    local_identity,
    narrow_login,
    sign_login,
)
from meshfold_mesh.member.enrolment.member_folder import MEMBER_FILE, MemberFile
from meshfold_mesh.member.enrolment.voter_state import VOTER_LIST_FILE, VoterState
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.transport import check_urls
from meshfold_mesh.transport.broker.server import (
    LIMITS_CONFIG,
    SYNC_ALWAYS,
    jetstream_config,
    sync_setting,
)
from meshfold_security import Authority, Identity, Trust
from meshfold_security.voter_list import Voter, VoterList

__all__ = ("NewMesh", "init_mesh")

SERVER_CONF: Final = "nats-server.conf"
NAME_CHARS_MAX: Final = 48
NATS_PORT: Final = 4222
#: Holds the folders of further voters until they are moved to their machines.
VOTERS: Final = "voters"


@dataclass(frozen=True, slots=True)
class NewMesh:
    """What `init_mesh` created or found."""

    context: Context
    voters: tuple[Identity, ...]
    fingerprint: str
    #: folders of further voters, each to be moved to its machine
    voter_folders: tuple[Path, ...] = ()


def init_mesh(
    folder: Path,
    lock: RootLock,
    *,
    mesh: str,
    voters: Sequence[str],
    url: str,
    server_config: Path | None = None,
    if_missing: bool = False,
    grace_ms: int | None = None,
    is_open: bool = False,
    sync_interval: str = SYNC_ALWAYS,
    recovery_hash: Callable[[], bytes] = bytes,
) -> NewMesh:
    """Create a mesh in `folder`: its authority, the identities of its voters, and a context.

    Also writes `nats-server.conf`, with which a nats-server accepts the logins of this mesh. For each voter
    except the first, it writes the folder of a joined node to `voters/NAME`, which is to be moved to the
    voter's machine.

    :param voters: names of the voters; the first runs from `folder`. Each gets an issuer of its own
    :param grace_ms: how long routes keep working without a voter; None for the default. An existing mesh
        keeps its own
    :param is_open: as `AuthorityFolder.is_open`. An existing mesh stays as it is
    :param url: the server's URL for the nodes
    :param server_config: an alternative path for that configuration, which is world-readable because it
        contains no secrets
    :param sync_interval: the server's sync interval; see `sync_setting`
    :param recovery_hash: returns `RecoveryKey.hash`. It is called only if a mesh is created
    :param if_missing: accept an existing mesh, and complete it if its creation was interrupted
    :raises ConfigError: if the folder holds a mesh or cannot be written, a name or the sync interval is
        invalid, or the number of voters is even
    """
    check_urls(url)
    check_voters(voters)
    sync_setting(sync_interval)
    for what, name in (("mesh", mesh), *(("voter", voter) for voter in voters)):
        if not 0 < len(name) <= NAME_CHARS_MAX or escape_token(name) != name:
            raise ConfigError(
                f"{name!r} cannot be the name of a {what}",
                fix="use a-z, 0-9 and -, and at most 48 characters",
                item=what,
            )
    folder = state_folder(folder)
    if server_config is not None and not os.access(server_config.parent, os.W_OK):
        raise ConfigError(f"cannot write into {server_config.parent}", item="--server-config")
    authority = folder / "authority"
    there = (authority / "root.sealed").exists()
    if there and not if_missing:
        raise ConfigError(f"{folder} already holds a mesh", fix="choose another folder", item="--state-dir")
    now_ms = time.time_ns() // 1_000_000
    opened = (
        AuthorityFolder.open(authority)
        if there
        else AuthorityFolder.found(
            authority, os.urandom(16), lock, now_ms, is_open=is_open, recovery_hash=recovery_hash()
        )
    )
    folder.chmod(0o700)
    context = _context(folder, opened, lock, mesh, voters, url, now_ms)
    if grace_ms is not None:
        for path in (authority, *folder.glob(f"{VOTERS}/*/authority")):
            write_private(path / "grace", b"%d" % grace_ms)
    conf = (
        "# A nats-server that takes the logins of this mesh: nats-server -c nats-server.conf\n"
        "# Nothing in here is secret.\n"
        f'listen: "{_listen_address(context.url)}"\n' + LIMITS_CONFIG + opened.accounts.config()
    )
    if server_config is None:
        conf += jetstream_config(folder / "server", sync_interval)
    _write_conf(server_config, conf) if server_config else write_private(folder / SERVER_CONF, conf.encode())
    folders = (folder / VOTERS / escape_token(name) for name in voters[1:])
    return NewMesh(
        context,
        tuple(map(Identity.parse, context.voters)),
        Trust(opened.cluster, *opened.issuer.trust.first_roots).authority_hash.hex(),
        tuple(path for path in folders if path.exists()),
    )


def _listen_address(url: str) -> str:
    """Return where the server of the first URL listens: on every interface, unless the URL is on loopback."""
    parts = urlsplit(url.partition(",")[0])
    host = "127.0.0.1" if parts.hostname == "localhost" else parts.hostname or ""
    if not is_loopback(host):
        host = "0.0.0.0"
    port = parts.port or NATS_PORT
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _context(
    folder: Path,
    authority: AuthorityFolder,
    lock: RootLock,
    mesh: str,
    voters: Sequence[str],
    url: str,
    now_ms: int,
) -> Context:
    """Return the context of the folder, or create one with the identities of the voters."""
    if (folder / "context.json").exists():
        known = Context.load(folder / "context.json")
        names = [Identity.parse(raw).name for raw in known.voters]
        if (known.mesh, names) != (mesh, list(voters)):
            raise ConfigError(
                f"{folder} holds the mesh {known.mesh} with the voter{'s' * (len(names) > 1)}"
                f" {', '.join(names)},"
                f" and not {mesh} with {', '.join(voters)}",
                fix="choose another folder",
                item="--state-dir",
            )
        return known
    raws: list[bytes] = []
    for name in voters:
        nodes = folder / (VOTERS if raws else "nodes")
        raws.append(local_identity(authority, nodes, name, now_ms, ("node", "voter"))[1].raw)
    context = Context(mesh, authority.cluster, url, folder, authority.path, tuple(raws), 0, time.time_ns())
    for name in voters[1:]:
        _write_voter_folder(folder / VOTERS / escape_token(name), authority, context, now_ms)
    if len(voters) > 1:
        _write_issuers(authority, authority.root(lock), context, now_ms)
    # Written last, because its presence marks the mesh as complete.
    context.save(link=False)
    return context


def _write_issuers(authority: AuthorityFolder, root: Authority, context: Context, now_ms: int) -> None:
    """Give each further voter an issuer, and every voter the first voter list."""
    first, *others = map(Identity.parse, context.voters)
    voters = {context.state_dir: Voter(first, authority.issuer.certificate)}
    for identity in others:
        folder = context.state_dir / VOTERS / escape_token(identity.name)
        own = AuthorityFolder.install(folder / "authority", authority.files_for_voter(root, now_ms))
        voters[folder] = Voter(identity, own.issuer.certificate)
    state = VoterState(VoterList.propose(root, 0, (), voters.values(), now_ms).encode())
    for folder in voters:
        write_private(folder / VOTER_LIST_FILE, state.encode())


def _write_voter_folder(folder: Path, authority: AuthorityFolder, context: Context, now_ms: int) -> None:
    """Add to a voter's keys and identity the files that a node has after joining with a token."""
    identity = read_identity(folder)
    trust = authority.issuer.trust
    subjects = Subjects(context.cluster)
    assert identity is not None
    grant = authority.issuer.issue_grant(
        identity.node_pub,
        capabilities_for(identity.name, is_open=authority.is_open),
        not_after_ms=now_ms + GRANT_MS,
    )
    save_grants(folder, (grant,))
    login = sign_login(authority, identity, (grant,), subjects, context.voters, now_ms)
    narrow = narrow_login(authority, identity)
    write_private(folder / "login.jwt", login.encode())
    write_private(folder / "narrow.jwt", narrow.encode())
    member = MemberFile.of(context.mesh, context.url, context.site, trust, context.voters)
    write_private(folder / "member.json", MEMBER_FILE.encode(member))


def _write_conf(path: Path, conf: str) -> None:
    """Write the configuration so that another user's server can read it, such as in a container volume."""
    with as_config_error("write the server's configuration"):
        write_private(path, conf.encode())
        path.chmod(0o644)
