"""`meshfold init`, `invite`, `join` and `node run`: create a mesh, add nodes and run them."""

from __future__ import annotations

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
from meshfold_mesh.protocol.call import NOTHING, ResponseT
from meshfold_mesh.protocol.members import (
    INVITE_LIST,
    INVITE_PUT,
    INVITE_WITHDRAW,
    InviteList,
    WithdrawInvite,
)
from meshfold_ops.cli.health import health
from meshfold_ops.cli.interrupts import exit_on_interrupt
from meshfold_ops.cli.options import AsJson, Chosen, HealthListen, Invocation
from meshfold_ops.cli.support import emit, parse_duration, say

if TYPE_CHECKING:
    from meshfold_mesh.member.context import Context
    from meshfold_mesh.member.enrolment import RootLock
    from meshfold_mesh.member.enrolment.init_mesh import NewMesh
    from meshfold_mesh.member.enrolment.invites import Invites
    from meshfold_mesh.node import Node

__all__ = ("app", "node_app")

app = typer.Typer()
node_app = typer.Typer(no_args_is_help=True, help="Run a node; list, retire and remove members.")
node_app.command("health")(health)
Folder = Annotated[Path, typer.Option("--dir", help="folder of its state, made if needed")]
Server = Annotated[str | None, typer.Option("--nats", help="the server's URL, such as nats://host:4222")]
PASSPHRASE_BYTES_MAX = 4096


def root_lock(passphrase_file: Path | None, key_file: Path | None, *, new: bool) -> RootLock:
    """Return the secret that seals the root key: a passphrase from a file or the terminal, or a key file."""
    from meshfold_mesh.member.enrolment import RootLock

    if passphrase_file is not None and key_file is not None:
        raise ConfigError("give --passphrase-file or --key-file, and not both", item="--key-file")
    if key_file is not None:
        return RootLock.new_file(key_file) if new and not key_file.exists() else RootLock.file(key_file)
    if passphrase_file is not None:
        raw = read_named(passphrase_file, PASSPHRASE_BYTES_MAX, "--passphrase-file")
        return RootLock(passphrase=raw.strip(b"\r\n"))
    if not sys.stdin.isatty():
        raise ConfigError(
            "the root key has to be sealed under something" if new else "this command needs the root key",
            fix="name a --passphrase-file or a --key-file",
            item="--passphrase-file",
        )
    typed = typer.prompt("passphrase of the root key", hide_input=True, confirmation_prompt=new, err=True)
    return RootLock(passphrase=str(typed).encode())


PassphraseFile = Annotated[
    Path | None, typer.Option("--passphrase-file", help="file with the passphrase of the root key")
]
KeyFile = Annotated[
    Path | None,
    typer.Option("--key-file", help="32-byte key file instead of a passphrase; made if it is not there"),
]
Grace = Annotated[
    str | None,
    typer.Option(
        "--grace",
        help="how long routes work without a voter, and a revoked reader may read from a producer that hears"
        " none; default: 1h",
    ),
]
IsOpen = Annotated[
    bool,
    typer.Option("--open", help="for development: every node may read everything and lead every election"),
]


@app.command()
def init(
    folder: Folder,
    mesh: Annotated[str, typer.Option("--mesh", help="name of the mesh")] = "mesh",
    voter: Annotated[
        list[str] | None,
        typer.Option("--voter", help="name of a node that hosts the control log; once, or 3, 5 or 7 times"),
    ] = None,
    nats: Annotated[
        str, typer.Option("--nats", help="where nodes find the server")
    ] = "nats://127.0.0.1:4222",
    passphrase_file: PassphraseFile = None,
    key_file: KeyFile = None,
    server_config: Annotated[
        Path | None, typer.Option("--server-config", help="where the server's configuration goes instead")
    ] = None,
    if_missing: Annotated[bool, typer.Option("--if-missing", help="take the mesh that is there")] = False,
    grace: Grace = None,
    is_open: IsOpen = False,
    sync_interval: Annotated[
        str | None,
        typer.Option(
            "--sync-interval",
            help="when a server syncs stored events to its disk: always, or a duration; default: always,"
            " and 1s in a cluster",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Make a mesh: its sealed root, its issuer, its voters, and the configuration of a nats-server for it.

    The first voter runs from the folder. Each further one gets a folder of its own in it,
    to be moved to its machine.

    Example: meshfold init --dir ./mesh --key-file ./root.key --nats nats://broker:4222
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
    made = init_mesh(
        folder,
        lock,
        mesh=mesh,
        voters=voter or ["hub"],
        url=nats,
        server_config=server_config,
        if_missing=if_missing,
        is_open=is_open,
        sync_interval=sync_interval or "always",
        grace_ms=None if grace is None else check_grace(parse_duration(grace, "--grace")),
    )
    with as_config_error("write the configuration of the servers"):
        cluster_config = write_cluster_config(made, sync_interval)
    _show_new_mesh(made, cluster_config, server_config, is_open=is_open, as_json=as_json)


def _show_new_mesh(
    made: NewMesh, cluster_config: Path | None, server_config: Path | None, *, is_open: bool, as_json: bool
) -> None:
    from meshfold_mesh.member.enrolment.init_mesh import SERVER_CONF

    folder = made.context.state_dir
    document = {
        "mesh": made.context.mesh,
        "node": made.voters[0].name,
        "id": made.voters[0].tag.hex(),
        "voters": [{"name": made_voter.name, "id": made_voter.tag.hex()} for made_voter in made.voters],
        "carry": [str(path) for path in made.voter_folders],
        "fingerprint": made.fingerprint,
        "dir": str(folder),
        "server_config": str(cluster_config or server_config or folder / SERVER_CONF),
    }
    emit(
        document,
        as_json=as_json,
        lines=lambda shown: [
            f"mesh {made.context.mesh} in {folder}; authority {made.fingerprint[:16]}",
            f"start a server:  nats-server -c {shown['server_config']}"
            if cluster_config is None
            else f"on each server's host: meshfold service install --nats-config {cluster_config}",
            f"start the voter: meshfold node run --dir {folder}",
            *(
                f"move {path} to the machine of that voter, and start it there:"
                " meshfold node run --dir FOLDER"
                for path in made.voter_folders
            ),
            "the mesh is open: every node may read everything and lead every election"
            if is_open
            else f"say who may do what: meshfold apply rules.toml --context {folder}/context.json",
            f"let a node in:   meshfold invite NAME --context {folder}/context.json",
        ],
    )


def _check_invited(name: str | None, uses: int, *, operator: bool) -> str:
    """Return the name if it is valid for a token with so many uses.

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
            "a token that makes several operators", fix="make one token for each", item="--uses"
        )
    return name


def _url_of(text: str) -> str:
    """Check and return the server's URL for a token. Print a note if it is a loopback address."""
    from meshfold_mesh.transport import check_urls

    urls = check_urls(text)
    if all(urlsplit(url).hostname in ("127.0.0.1", "localhost", "::1") for url in urls):
        say(
            f"note: this token leads to {text}, which is the joining machine itself;"
            " --nats names another server"
        )
    return ",".join(urls)


def _ask_several(chosen: Context, ask: Callable[[Node], Awaitable[ResponseT]]) -> ResponseT | None:
    """Send a query about tokens to the voters. None if only this folder counts:
    it has all voters' tokens, or nobody answers.
    """
    from meshfold_mesh.member.enrolment.voter_state import ever_changed

    if not ever_changed(chosen.state_dir):
        return None
    try:
        return Invocation(str(chosen.path), None, None, False).run(ask)
    except (NoQuorum, TransportClosed, TransportTimeout) as error:
        say(f"note: only this folder is used; its voter tells the others when it reaches them ({error.what})")
        return None


def _list_or_withdraw(
    chosen: Context, invites: Invites, withdraw: str | None, now_ms: int, *, as_json: bool
) -> None:
    from meshfold_mesh.member.enrolment.invites import describe

    if withdraw is not None:
        gone = _ask_several(chosen, lambda node: node.admin.query(INVITE_WITHDRAW, WithdrawInvite(withdraw)))
        gone = gone or describe(invites.withdraw(withdraw), now_ms)
        emit(gone, as_json=as_json, lines=lambda row: [f"withdrawn: {row.name}"])
        return
    listing = _ask_several(chosen, lambda node: node.admin.query(INVITE_LIST, NOTHING))
    listing = listing or InviteList([describe(invite, now_ms) for invite in invites.all()])
    emit(
        listing,
        as_json=as_json,
        lines=lambda _: [f"{row.id[:16]} {row.name:<16} {row.state}" for row in listing.invites],
    )


@app.command()
def invite(
    name: Annotated[str | None, typer.Argument(help="name the new node will have")] = None,
    for_: Annotated[str, typer.Option("--for", help="how long the token holds")] = "24h",
    operator: Annotated[
        bool, typer.Option("--operator", help="reading and administration of everything")
    ] = False,
    no_grants: Annotated[
        bool, typer.Option("--no-grants", help="an identity alone; grant it things later")
    ] = False,
    uses: Annotated[
        int, typer.Option("--uses", help="let in so many nodes, named NAME and a suffix of their own")
    ] = 1,
    nats: Annotated[
        str | None,
        typer.Option("--nats", envvar="MESHFOLD_INVITE_NATS", help="the server's URL for the new node"),
    ] = None,
    out: Annotated[Path | None, typer.Option("--out", help="write the token to this file (0600)")] = None,
    list_: Annotated[bool, typer.Option("--list", help="list the tokens that were made")] = False,
    withdraw: Annotated[
        str | None, typer.Option("--withdraw", help="forget the token of this id, or of the beginning of one")
    ] = None,
    context: Chosen = None,
    as_json: AsJson = False,
) -> None:
    """Make a one-time token by which a node joins. Whoever holds it first can use it: hand it over safely.

    With --uses it lets in so many nodes, each under a name of its own: what a Deployment with replicas needs.

    Example: meshfold invite edge-1 --for 1h --out edge-1.token
    """
    from meshfold_mesh.base.files import write_private
    from meshfold_mesh.member.enrolment import AuthorityFolder, capabilities_for
    from meshfold_mesh.member.enrolment.invites import Invites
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
    token = invites.make(
        mesh=chosen.mesh,
        name=wanted,
        roles=("operator",) if operator else ("node",),
        capabilities=()
        if no_grants
        else capabilities_for(wanted, is_open=authority.is_open, operator=operator),
        url=_url_of(nats or chosen.url),
        expires_ms=now_ms + int(parse_duration(for_, "--for") * 1000),
        site=chosen.site,
        uses=uses,
    )
    _ask_several(chosen, lambda node: node.admin.query(INVITE_PUT, invites.offer(token.id)))
    document = {
        "mesh": chosen.mesh,
        "node": name,
        "id": token.id.hex(),
        "expires_ms": token.expires_ms,
        "uses": uses,
    }
    if out is not None:
        with as_config_error("write the token"):
            write_private(out, token.encode().encode() + b"\n")
        emit(document, as_json=as_json, lines=lambda shown: [f"token of {name} in {out}"])
        return
    emit({**document, "token": token.encode()}, as_json=as_json, lines=lambda _: [token.encode()])


def _token_text(token_file: Path | None) -> str:
    """Read the token from a file, the environment or stdin.
    A command line would be visible to other users.
    """
    from meshfold_security.join import TOKEN_TEXT_MAX

    if token_file is not None:
        return read_named_text(token_file, TOKEN_TEXT_MAX + 2, "--token-file")
    if os.environ.get("MESHFOLD_JOIN_TOKEN"):
        return os.environ["MESHFOLD_JOIN_TOKEN"]
    if sys.stdin.isatty():
        return str(typer.prompt("join token", hide_input=True, err=True))
    return sys.stdin.read(TOKEN_TEXT_MAX + 2)


@app.command()
def join(
    folder: Folder,
    token_file: Annotated[Path | None, typer.Option("--token-file", help="file with the token")] = None,
    words: Annotated[list[str] | None, typer.Argument(hidden=True)] = None,
    nats: Server = None,
    creds: Annotated[Path | None, typer.Option("--creds", help="creds file for a server of your own")] = None,
    as_json: AsJson = False,
) -> None:
    """Join a mesh with a token from a file, MESHFOLD_JOIN_TOKEN or stdin.
    Asked again, it goes on where it stopped.

    Example: meshfold join --dir ./edge-1 --token-file edge-1.token
    """
    import asyncio

    from meshfold_mesh.member.config import configured_login, configured_tls, load_settings
    from meshfold_mesh.member.enrolment.join_client import join as join_mesh

    if words:
        # The message does not repeat it.
        raise ConfigError(
            "a token on the command line can be read by others",
            fix="give it by --token-file, MESHFOLD_JOIN_TOKEN or stdin; better ask for a new one",
            item="token",
        )
    settings = load_settings(options={"nats": nats, "creds": str(creds) if creds else None})
    login = configured_login(settings)
    tls = configured_tls(settings)
    joined = asyncio.run(join_mesh(_token_text(token_file), folder, login=login, url=settings.nats, tls=tls))
    identity = joined.enrolment().identity
    emit(
        {"mesh": joined.file.mesh, "node": identity.name, "id": identity.tag.hex(), "dir": str(joined.path)},
        as_json=as_json,
        lines=lambda shown: [
            f"{shown['node']} joined {shown['mesh']}; run it: meshfold node run --dir {folder}"
        ],
    )


@node_app.command("run")
def run(
    config: Annotated[
        Path | None, typer.Option("--config", help="a meshfold.toml; default: MESHFOLD_CONFIG")
    ] = None,
    name: Annotated[
        str | None, typer.Option("--name", help="name of the node, where the authority is")
    ] = None,
    folder: Annotated[Path | None, typer.Option("--dir", help="folder of its state")] = None,
    temporary_state: Annotated[
        bool, typer.Option("--temporary-state", help="that folder is lost when the node is replaced")
    ] = False,
    nats: Server = None,
    creds: Annotated[Path | None, typer.Option("--creds", help="creds file for a server of your own")] = None,
    token_file: Annotated[
        Path | None, typer.Option("--token-file", help="join with this token if the folder holds no identity")
    ] = None,
    app_name: Annotated[
        str | None, typer.Option("--app", help="sampler, reader, a gateway file, or package.module:function")
    ] = None,
    read: Annotated[list[str] | None, typer.Option("--read", help="a route to bridge in")] = None,
    health_listen: HealthListen = None,
    log_level: Annotated[str | None, typer.Option("--log-level", help="debug, info, warning, error")] = None,
    log_format: Annotated[str | None, typer.Option("--log-format", help="text or json")] = None,
    wait: Annotated[
        str | None,
        typer.Option(
            "--wait",
            metavar="SECONDS",
            help="how long a voter or a new node waits for its server; default: until it is there."
            " Others start without it",
        ),
    ] = None,
) -> None:
    """Run a node in the foreground until SIGTERM or Ctrl-C; then it drains.

    Example: meshfold node run --dir ./edge-1 --app sampler
    """
    with exit_on_interrupt():
        from meshfold_ops.cli.node_run import run_in_foreground

    options: dict[str, Any] = {
        "name": name,
        "dir": str(folder) if folder else None,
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
