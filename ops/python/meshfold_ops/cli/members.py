"""`meshfold init`, `invite`, `join` and `node run`: create a mesh, add nodes and run them."""

import math
import os
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import urlsplit

import typer

from meshfold_core.errors import ConfigError, NoQuorum, TransportClosed, TransportTimeout
from meshfold_mesh.base.files import as_config_error, read_named, read_named_text
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.members import (
    INVITE_LIST,
    INVITE_PUT,
    INVITE_WITHDRAW,
    InviteList,
    WithdrawInvite,
)
from meshfold_ops.cli.health import health
from meshfold_ops.cli.interrupts import exit_on_interrupt
from meshfold_ops.cli.options import AsJson, ContextOption, HealthListen, Invocation
from meshfold_ops.cli.support import emit, parse_duration, say

if TYPE_CHECKING:
    from meshfold_mesh.member.context import Context
    from meshfold_mesh.member.enrolment import RootLock
    from meshfold_mesh.member.enrolment.init_mesh import NewMesh
    from meshfold_mesh.member.enrolment.invites import Invites
    from meshfold_mesh.node import Node
    from meshfold_security.root_chain import RecoveryKey

__all__ = ("init", "node_app")

node_app = typer.Typer(no_args_is_help=True, description="Run a node, and manage the members of the mesh.")
node_app.command("health")(health)
Folder = Annotated[
    Path, typer.Option("--state-dir", description="state directory; created if it does not exist")
]
Server = Annotated[
    str | None,
    typer.Option(
        "--nats",
        description="URL of the NATS server, such as nats://host:4222; it is saved in the state directory"
        " for later starts",
    ),
]
PASSPHRASE_BYTES_MAX = 4096


def root_lock(passphrase_file: Path | None, key_file: Path | None, *, new: bool) -> RootLock:
    """Return the secret that encrypts the root key:
    a key file, or a passphrase from a file or the terminal.
    """
    from meshfold_mesh.member.enrolment import RootLock

    if passphrase_file is not None and key_file is not None:
        raise ConfigError("--passphrase-file and --key-file cannot be used together", item="--key-file")
    if key_file is not None:
        return RootLock.new_file(key_file) if new and not key_file.exists() else RootLock.file(key_file)
    if passphrase_file is not None:
        raw = read_named(passphrase_file, PASSPHRASE_BYTES_MAX, "--passphrase-file")
        return RootLock(passphrase=raw.strip(b"\r\n"))
    if not sys.stdin.isatty():
        raise ConfigError(
            "a passphrase or a key file is required to encrypt the root key"
            if new
            else "this command needs the root key",
            fix="pass --passphrase-file or --key-file",
            item="--passphrase-file",
        )
    typed = typer.prompt("passphrase of the root key", hide_input=True, confirmation_prompt=new, err=True)
    return RootLock(passphrase=str(typed).encode())


def recovery_key(path: Path, *, new: bool) -> RecoveryKey:
    """Read a recovery key. With `new`, a missing file is created."""
    from meshfold_security.root_chain import RecoveryKey

    if new and not path.exists() and not os.access(path.parent, os.W_OK):
        fix = "name a file for the recovery key in a folder that you may write; see --help"
        raise ConfigError(f"cannot write {path}", fix=fix, item=str(path))
    secret = root_lock(None, path, new=new).key
    assert secret is not None
    return RecoveryKey(secret)


def recovery_path(chosen: Path | None, folder: Path) -> Path:
    """Return the file for the recovery key of a state directory. In there, it would be in every backup."""
    path = chosen or Path(f"{os.path.abspath(folder)}-recovery.key")
    if Path(os.path.realpath(path)).is_relative_to(os.path.realpath(folder)):
        raise ConfigError(
            f"{path} would be stolen together with the voter in {folder}",
            fix="choose a path outside of that folder",
            item=str(path),
        )
    return path


PassphraseFile = Annotated[
    Path | None, typer.Option("--passphrase-file", description="file with the passphrase of the root key")
]
KeyFile = Annotated[
    Path | None,
    typer.Option(
        "--key-file",
        description="32-byte key file to use instead of a passphrase; `meshfold init` creates it if"
        " it is missing",
    ),
]
Grace = Annotated[
    str | None,
    typer.Option(
        "--grace",
        description="how long routes keep working without a voter; for this long, a producer that"
        " cannot reach a"
        " voter may still serve a revoked reader; default: 1h",
    ),
]
IsOpen = Annotated[
    bool,
    typer.Option(
        "--open", description="for development: every node may read everything and lead every election"
    ),
]


def init(
    folder: Folder,
    mesh: Annotated[str, typer.Option("--mesh", description="name of the mesh")] = "mesh",
    voter: Annotated[
        list[str] | None,
        typer.Option("--voter", description="name of a voter; pass it 1, 3, 5 or 7 times"),
    ] = None,
    nats: Annotated[
        str,
        typer.Option(
            "--nats",
            description="URL at which nodes reach the NATS server; with a loopback address, it"
            " listens only there",
        ),
    ] = "nats://127.0.0.1:4222",
    passphrase_file: PassphraseFile = None,
    key_file: KeyFile = None,
    recovery_file: Annotated[
        Path | None,
        typer.Option(
            "--recovery-key-file",
            description="file of the key that can replace the root key; it is created if it is"
            " missing; default:"
            " DIR-recovery.key, beside the state directory",
        ),
    ] = None,
    server_config: Annotated[
        Path | None,
        typer.Option(
            "--server-config", description="write the NATS server configuration to this file instead"
        ),
    ] = None,
    if_missing: Annotated[
        bool, typer.Option("--if-missing", description="reuse the mesh if the directory already contains one")
    ] = False,
    grace: Grace = None,
    is_open: IsOpen = False,
    sync_interval: Annotated[
        str | None,
        typer.Option(
            "--sync-interval",
            description="how often a NATS server syncs stored events to disk: always, or a duration; default:"
            " always",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Create a mesh.

    This generates an encrypted root key, a recovery key, an issuer, the voters, and a configuration for
    nats-server. Move the recovery key off this machine: only it can replace a stolen root key.

    The first voter runs from the given directory. Each additional voter gets a subdirectory, which you move
    to its machine.

    Example: meshfold init --state-dir ./mesh --key-file ./root.key --nats nats://broker:4222
    """
    from meshfold_mesh.member.enrolment.init_mesh import init_mesh
    from meshfold_mesh.member.grace import check_grace
    from meshfold_ops.deploy.systemd import write_cluster_config

    if sync_interval is not None and server_config is not None:
        raise ConfigError(
            "the configuration of --server-config has no store",
            fix="set sync_interval in that server's jetstream block",
            item="--sync-interval",
        )
    lock = root_lock(passphrase_file, key_file, new=True)
    recovery = recovery_path(recovery_file, folder)
    created = init_mesh(
        folder,
        lock,
        mesh=mesh,
        voters=voter or ["hub"],
        url=nats,
        server_config=server_config,
        if_missing=if_missing,
        is_open=is_open,
        recovery_hash=lambda: recovery_key(recovery, new=True).hash,
        sync_interval=sync_interval or "always",
        grace_ms=None if grace is None else check_grace(parse_duration(grace, "--grace")),
    )
    with as_config_error("write the configuration of the servers"):
        cluster_config = write_cluster_config(created, sync_interval or "always")
    _show_new_mesh(created, cluster_config, server_config, is_open=is_open, as_json=as_json)
    if recovery.exists() and not as_json:
        say(f"move the recovery key {recovery} off this machine: only it can replace a stolen root key")


def _show_new_mesh(
    created: NewMesh, cluster_config: Path | None, server_config: Path | None, *, is_open: bool, as_json: bool
) -> None:
    from meshfold_mesh.member.enrolment.init_mesh import SERVER_CONF

    folder = created.context.state_dir
    document = {
        "mesh": created.context.mesh,
        "node": created.voters[0].name,
        "id": created.voters[0].tag.hex(),
        "voters": [{"name": made_voter.name, "id": made_voter.tag.hex()} for made_voter in created.voters],
        "carry": [str(path) for path in created.voter_folders],
        "fingerprint": created.fingerprint,
        "state_dir": str(folder),
        "server_config": str(cluster_config or server_config or folder / SERVER_CONF),
    }
    emit(
        document,
        as_json=as_json,
        lines=lambda shown: [
            f"mesh {created.context.mesh} in {folder}; authority {created.fingerprint[:16]}",
            f"start a server:  nats-server -c {shown['server_config']}"
            if cluster_config is None
            else f"on each server's host: meshfold node install --nats-config {cluster_config}",
            f"start the voter: meshfold node run --state-dir {folder}",
            *(
                f"move {path} to the machine of that voter, and start it there:"
                " meshfold node run --state-dir FOLDER"
                for path in created.voter_folders
            ),
            "the mesh is open: every node may read everything and lead every election"
            if is_open
            else f"set permissions: meshfold rules apply rules.toml --context {folder}/context.json",
            f"invite a node:   meshfold node invite NAME --context {folder}/context.json",
        ],
    )


def _check_invited(name: str | None, uses: int, *, operator: bool) -> str:
    """Return the name if it is valid for a token with this number of uses.

    :raises ConfigError: if it is not
    """
    from meshfold_core.model.address import escape_token
    from meshfold_mesh.member.enrolment.init_mesh import NAME_CHARS_MAX
    from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
    from meshfold_security.join import FLEET_SUFFIX_CHARS

    longest = NAME_CHARS_MAX - (FLEET_SUFFIX_CHARS + 1 if uses > 1 else 0)
    if not name or escape_token(name) != name or len(name) > longest:
        raise ConfigError(
            f"{name!r} cannot be a node's name", fix=f"use a-z, 0-9 and -, at most {longest}", item="NAME"
        )
    if name == OPERATOR and uses == 1:
        raise ConfigError(
            f"the name {name!r} belongs to the mesh: commands run as {OPERATOR}",
            fix="choose another name",
            item="NAME",
        )
    if operator and uses > 1:
        raise ConfigError(
            "an operator token can be used only once", fix="create one token for each operator", item="--uses"
        )
    return name


def _url_of(text: str) -> str:
    """Check and return the server's URL for a token. Print a note if it is a loopback address."""
    from meshfold_mesh.transport import check_urls

    urls = check_urls(text)
    if all(urlsplit(url).hostname in ("127.0.0.1", "localhost", "::1") for url in urls):
        say(
            f"note: this token points to {text}, which is a loopback address on the joining machine;"
            " use --nats to set another server"
        )
    return ",".join(urls)


def _query_voters[ResponseT](
    chosen: Context, fetch: Callable[[Node], Awaitable[ResponseT]]
) -> ResponseT | None:
    """Send a query about tokens to the voters.

    Return None if the caller should use only the local directory, either because it holds the tokens of all
    voters or because no voter responds.
    """
    from meshfold_mesh.member.enrolment.voter_state import ever_changed

    if not ever_changed(chosen.state_dir):
        return None
    try:
        return Invocation(str(chosen.path), None, None, False).run(fetch)
    except (NoQuorum, TransportClosed, TransportTimeout) as error:
        say(
            "note: only the local directory is used; its voter updates the others when it reaches them"
            f" ({error.what})"
        )
        return None


def _list_or_withdraw(
    chosen: Context, invites: Invites, withdraw: str | None, now_ms: int, *, as_json: bool
) -> None:
    from meshfold_mesh.member.enrolment.invites import describe

    if withdraw is not None:
        gone = _query_voters(chosen, lambda node: node.admin.query(INVITE_WITHDRAW, WithdrawInvite(withdraw)))
        gone = gone or describe(invites.withdraw(withdraw), now_ms)
        emit(gone, as_json=as_json, lines=lambda row: [f"withdrawn: {row.name}"])
        return
    listing = _query_voters(chosen, lambda node: node.admin.query(INVITE_LIST, NOTHING))
    listing = listing or InviteList([describe(invite, now_ms) for invite in invites.all()])
    emit(
        listing,
        as_json=as_json,
        lines=lambda _: [f"{row.id[:16]} {row.name:<16} {row.state}" for row in listing.invites],
    )


@node_app.command()
def invite(
    name: Annotated[str | None, typer.Argument(description="name of the new node")] = None,
    for_: Annotated[str, typer.Option("--for", description="how long the token is valid")] = "24h",
    operator: Annotated[
        bool,
        typer.Option("--operator", description="allow the node to read all routes and administer the mesh"),
    ] = False,
    no_grants: Annotated[
        bool, typer.Option("--no-grants", description="issue only an identity, without any grants")
    ] = False,
    uses: Annotated[
        int,
        typer.Option(
            "--uses",
            description="number of nodes that can join; with more than one, each is named NAME plus"
            " a unique suffix",
        ),
    ] = 1,
    nats: Annotated[
        str | None,
        typer.Option(
            "--nats",
            envvar="MESHFOLD_INVITE_NATS",
            description="URL at which the new node reaches the NATS server",
        ),
    ] = None,
    out: Annotated[
        Path | None, typer.Option("--out", description="write the token to this file, with mode 0600")
    ] = None,
    list_: Annotated[bool, typer.Option("--list", description="list the existing tokens")] = False,
    withdraw: Annotated[
        str | None, typer.Option("--withdraw", description="revoke the token with this id or id prefix")
    ] = None,
    context: ContextOption = None,
    as_json: AsJson = False,
) -> None:
    """Create a one-time token that lets a node join the mesh.

    Anyone who has the token can use it, so treat it like a password.

    If a retired node had this name, the new one inherits from it: it may read all stored events that the
    retired node could, as far as its role still allows, and it continues that node's consumers.

    With --uses, several nodes can join with one token, each under a unique name. Use this for a Deployment
    with replicas.

    Example: meshfold node invite edge-1 --for 1h --out edge-1.token
    """
    from msgspec import structs

    from meshfold_mesh.base.files import write_private
    from meshfold_mesh.member.config.find_mesh import find_mesh
    from meshfold_mesh.member.enrolment import AuthorityFolder, capabilities_for
    from meshfold_mesh.member.enrolment.invites import Invites
    from meshfold_mesh.member.enrolment.server_ca import ca_for_token
    from meshfold_ops.cli.issuer_context import issuing_context

    chosen = issuing_context(context)
    assert chosen.authority_dir is not None
    authority = AuthorityFolder.open(chosen.authority_dir)
    invites = Invites(authority)
    now_ms = time.time_ns() // 1_000_000
    if list_ or withdraw is not None:
        _list_or_withdraw(chosen, invites, withdraw, now_ms, as_json=as_json)
        return
    wanted = _check_invited(name, uses, operator=operator)
    url = _url_of(nats or chosen.url)
    server_ca = ca_for_token(find_mesh(chosen.path, None, {})[0].tls) if "tls://" in url else b""
    token = invites.make(
        mesh=chosen.mesh,
        name=wanted,
        roles=("operator",) if operator else ("node",),
        capabilities=()
        if no_grants
        else capabilities_for(wanted, is_open=authority.is_open, operator=operator),
        url=url,
        expires_ms=now_ms + int(parse_duration(for_, "--for") * 1000),
        uses=uses,
    )
    _query_voters(chosen, lambda node: node.admin.query(INVITE_PUT, invites.offer(token.id)))
    token = structs.replace(token, server_ca=server_ca)
    document = {
        "mesh": chosen.mesh,
        "node": name,
        "id": token.id.hex(),
        "expires_ms": token.expires_ms,
        "uses": uses,
    }
    if not (token.fleet or as_json):
        say(
            f"note: if a retired node was named {wanted}, the new one may read all that it could, as far as"
            " its role still allows, and continues its consumers"
        )
    if out is not None:
        with as_config_error("write the token"):
            write_private(out, token.encode().encode() + b"\n")
        emit(document, as_json=as_json, lines=lambda shown: [f"token of {name} in {out}"])
        return
    emit({**document, "token": token.encode()}, as_json=as_json, lines=lambda _: [token.encode()])


def _token_text(token_file: Path | None) -> str:
    """Read the token from a file, the environment or stdin.

    It is never taken from the command line, which other users can see.
    """
    from meshfold_security.join import TOKEN_TEXT_MAX

    if token_file is not None:
        return read_named_text(token_file, TOKEN_TEXT_MAX + 2, "--token-file")
    if os.environ.get("MESHFOLD_JOIN_TOKEN"):
        return os.environ["MESHFOLD_JOIN_TOKEN"]
    if sys.stdin.isatty():
        return str(typer.prompt("join token", hide_input=True, err=True))
    return sys.stdin.read(TOKEN_TEXT_MAX + 2)


@node_app.command()
def join(
    folder: Folder,
    token_file: Annotated[
        Path | None, typer.Option("--token-file", description="file that contains the join token")
    ] = None,
    words: Annotated[list[str] | None, typer.Argument(hidden=True)] = None,
    nats: Server = None,
    creds: Annotated[
        Path | None,
        typer.Option("--creds", description="credentials file for a NATS server that you manage yourself"),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Join a mesh with a token.

    The token is read from --token-file, MESHFOLD_JOIN_TOKEN or stdin. If joining is interrupted, run the
    command again to resume.

    Example: meshfold node join --state-dir ./edge-1 --token-file edge-1.token
    """
    import asyncio

    from meshfold_mesh.member.config import configured_login, configured_tls, load_settings
    from meshfold_mesh.member.enrolment.join_client import join as join_mesh

    if words:
        # The message must not repeat the token.
        raise ConfigError(
            "a token on the command line can be read by others",
            fix="pass it with --token-file, MESHFOLD_JOIN_TOKEN or stdin; this token is exposed,"
            " so request a new one",
            item="token",
        )
    settings = load_settings(options={"nats": nats, "creds": str(creds) if creds else None})
    login = configured_login(settings)
    tls = configured_tls(settings)
    joined = asyncio.run(join_mesh(_token_text(token_file), folder, login=login, url=settings.nats, tls=tls))
    identity = joined.enrolment().identity
    emit(
        {
            "mesh": joined.file.mesh,
            "node": identity.name,
            "id": identity.tag.hex(),
            "state_dir": str(joined.path),
        },
        as_json=as_json,
        lines=lambda shown: [
            f"{shown['node']} joined {shown['mesh']}; run it: meshfold node run --state-dir {folder}"
        ],
    )


@node_app.command("run")
def run(
    config: Annotated[
        Path | None, typer.Option("--config", description="path of meshfold.toml; default: MESHFOLD_CONFIG")
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(
            "--name", description="name of the node; only for a directory that contains the authority"
        ),
    ] = None,
    folder: Annotated[
        Path | None, typer.Option("--state-dir", description="state directory of the node")
    ] = None,
    temporary_state: Annotated[
        bool,
        typer.Option(
            "--temporary-state",
            description="declare that the state directory is lost when the node is replaced",
        ),
    ] = False,
    nats: Server = None,
    creds: Annotated[
        Path | None,
        typer.Option("--creds", description="credentials file for a NATS server that you manage yourself"),
    ] = None,
    token_file: Annotated[
        Path | None,
        typer.Option(
            "--token-file",
            description="join with the token in this file if the state directory has no identity yet",
        ),
    ] = None,
    app_name: Annotated[
        str | None,
        typer.Option(
            "--app",
            description="app to run: gateway (the file that the rules assign), the path of a"
            " gateway file, api,"
            " sampler, reader, or package.module:function",
        ),
    ] = None,
    read: Annotated[
        list[str] | None, typer.Option("--read", description="route to read from the mesh; can be repeated")
    ] = None,
    health_listen: HealthListen = None,
    log_level: Annotated[
        str | None, typer.Option("--log-level", description="debug, info, warning or error")
    ] = None,
    log_format: Annotated[str | None, typer.Option("--log-format", description="text or json")] = None,
    wait: Annotated[
        str | None,
        typer.Option(
            "--wait",
            metavar="SECONDS",
            description="how long a voter or a new node waits for the NATS server; other nodes"
            " start without it;"
            " default: no limit",
        ),
    ] = None,
) -> None:
    """Run a node in the foreground.

    On SIGTERM or Ctrl-C, the node drains and exits.

    Example: meshfold node run --state-dir ./edge-1 --app sampler
    """
    with exit_on_interrupt():
        from meshfold_ops.cli.node_run import run_in_foreground

    options: dict[str, Any] = {
        "name": name,
        "state_dir": str(folder) if folder else None,
        "temporary_state": temporary_state or None,
        "nats": nats,
        "creds": str(creds) if creds else None,
        "join_token_file": str(token_file) if token_file else None,
        "app": app_name,
        "read": read or None,
        "health_listen": health_listen,
        "log_level": log_level,
        "log_format": log_format,
    }
    wait_s = (
        math.inf if wait is None else parse_duration(wait if wait[-1:].isalpha() else f"{wait}s", "--wait")
    )
    run_in_foreground(config, options, wait_s)
    say("stopped")
