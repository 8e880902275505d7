"""`meshfold node install`: run a node and a NATS server under systemd."""

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import as_config_error, read_named, read_named_text, write_private
from meshfold_ops.cli.options import AsJson
from meshfold_ops.cli.support import emit, say

if TYPE_CHECKING:
    from meshfold_ops.deploy.systemd import Unit

__all__ = ("install",)

FILE_BYTES_MAX: Final = 1024 * 1024


def install(
    options: Annotated[
        list[str] | None, typer.Argument(description="options for `meshfold node run`, after `--`")
    ] = None,
    name: Annotated[str, typer.Option("--unit", description="name of the node's unit")] = "meshfold",
    invite: Annotated[
        bool,
        typer.Option(
            "--invite",
            description="get a join token from the voter on this host; the node is named after the unit",
        ),
    ] = False,
    token_file: Annotated[
        Path | None, typer.Option("--token-file", description="join with the token in this file")
    ] = None,
    nats_config: Annotated[
        Path | None,
        typer.Option("--nats-config", description="also run a NATS server, with a copy of this file"),
    ] = None,
    nats_name: Annotated[
        str | None,
        typer.Option(
            "--nats-name", description="name of that NATS server; default: its current name, or its address"
        ),
    ] = None,
    user: Annotated[
        str | None,
        typer.Option("--user", description="user that runs the node; default: meshfold, or meshfold-UNIT"),
    ] = None,
    folder: Annotated[
        Path | None,
        typer.Option("--state-dir", description="state directory of the node; default: /var/lib/USER/node"),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out", description="only write the files to this directory, without starting anything"
        ),
    ] = None,
    store_backed_up: Annotated[
        bool,
        typer.Option(
            "--store-backed-up",
            description="let a single NATS server join a cluster, which deletes its store",
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Install and start systemd units for a node and, optionally, a NATS server.

    Each unit runs as its own user, who cannot read the directories of the others. Run this command as root.

    Example: meshfold node install --unit sensor --invite -- --app sampler
    """
    from meshfold_ops.deploy import host, systemd

    _check_options(name, user, nats_name, two_tokens=invite and token_file is not None)
    if out is None and os.geteuid() != 0:
        raise ConfigError("installing units needs root", fix="use sudo, or only write them with --out")
    user = user or systemd.user_of(name)
    folder = folder.absolute() if folder else systemd.folder_of(user)
    token = None if token_file is None else read_named(token_file, FILE_BYTES_MAX, "--token-file")
    if invite and not any(folder.glob("*.key")):
        token = host.invite_at_voter(name)
    units_dir = out or systemd.UNITS
    with as_config_error("install the units"):
        health = systemd.health_address(name, options or (), units_dir)
        units = [systemd.node_unit(name, user, folder, options or (), token, health)]
        if nats_config is not None:
            config = read_named_text(nats_config, FILE_BYTES_MAX, "--nats-config")
            if not store_backed_up:
                systemd.check_store_is_kept(config, out or systemd.FILES)
            units.append(systemd.nats_unit(config, nats_name or systemd.server_name(config, units_dir)))
        for other in systemd.units_of_user(units_dir, user):
            if other != units[0].file_name:
                say(f"warning: {other} also runs as {user}, so each of them can read the other's keys")
        if out is None:
            _install(units, folder)
        else:
            _write_only(units, out)
    paths = [str(units_dir / unit.file_name) for unit in units]
    emit(
        {"units": paths, "users": [unit.user for unit in units], "started": out is None, "health": health},
        as_json=as_json,
        lines=lambda _: [
            *(line for unit in units for line in _lines(unit, out)),
            f"metrics of {name}: http://{health}/metrics",
        ],
    )


def _check_options(name: str, user: str | None, nats_name: str | None, *, two_tokens: bool) -> None:
    from meshfold_ops.deploy.systemd import NATS_UNIT, user_of

    if not re.fullmatch(r"[\w-]+", name, re.ASCII) or user_of(name) == NATS_UNIT:
        raise ConfigError(
            f"{name!r} cannot be the name of a unit", fix="use a-z, 0-9 and -, and not nats", item="--unit"
        )
    if user is not None and (not re.fullmatch(r"\w[\w.-]*", user, re.ASCII) or user == NATS_UNIT):
        raise ConfigError(f"{user!r} cannot be the user of a node", fix="omit --user", item="--user")
    if nats_name is not None and not re.fullmatch(r"[\w.:-]+", nats_name, re.ASCII):
        raise ConfigError(
            f"{nats_name!r} cannot be the name of a server",
            fix="use an address or a host name",
            item="--nats-name",
        )
    if two_tokens:
        raise ConfigError("--invite and --token-file cannot be used together", item="--invite")


def _install(units: list[Unit], folder: Path) -> None:
    """Install and start the units. The first is that of the node, and gets the state directory."""
    from meshfold_ops.deploy import host, systemd

    accounts = [host.ensure_user(unit.user) for unit in units]
    host.transfer_ownership(folder, accounts[0])
    for unit, account in zip(units, accounts, strict=True):
        for path, content in unit.files.items():
            host.share_file(path, content, account)
        _write_unit(unit, systemd.UNITS)
    host.start_units([unit.file_name for unit in units])


def _write_only(units: list[Unit], out: Path) -> None:
    for unit in units:
        for path, content in unit.files.items():
            write_private(out / path.name, content)
        _write_unit(unit, out)


def _write_unit(unit: Unit, folder: Path) -> None:
    write_private(folder / unit.file_name, unit.text.encode())
    (folder / unit.file_name).chmod(0o644)


def _lines(unit: Unit, out: Path | None) -> list[str]:
    if out is None:
        return [f"started {unit.name} as the user {unit.user}; its log: journalctl --unit {unit.name}"]
    return [
        f"wrote {out / unit.file_name}; it needs the user {unit.user}, who alone may open its folder",
        *(f"wrote {out / path.name}; move it to {path}, for {unit.user} to read" for path in unit.files),
    ]
