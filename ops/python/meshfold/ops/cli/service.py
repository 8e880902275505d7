"""`meshfold service`: run a node and a NATS server under systemd."""

from __future__ import annotations

import os
import pwd
import re
from pathlib import Path
from typing import Annotated

import typer
from meshfold.core.errors import ConfigError
from meshfold.mesh.base.files import as_config_error, write_private
from meshfold.ops.cli.members import Folder
from meshfold.ops.cli.options import AsJson
from meshfold.ops.cli.support import emit

__all__ = ("app",)

app = typer.Typer(no_args_is_help=True, help="Run a node and a NATS server under systemd.")


@app.command()
def install(
    folder: Folder,
    options: Annotated[
        list[str] | None, typer.Argument(help="after `--`: options of `meshfold node run`")
    ] = None,
    nats_config: Annotated[
        Path | None, typer.Option("--nats-config", help="also run a NATS server with this configuration")
    ] = None,
    nats_name: Annotated[
        str | None,
        typer.Option("--nats-name", help="name of that server; by default its present name, or its address"),
    ] = None,
    user: Annotated[str, typer.Option("--user", help="the user who runs them")] = "meshfold",
    name: Annotated[str, typer.Option("--unit", help="name of the node's unit")] = "meshfold",
    out: Annotated[Path, typer.Option("--out", help="folder for the units")] = Path("/etc/systemd/system"),
    as_json: AsJson = False,
) -> None:
    """Write systemd units. Nothing is started.

    Example: meshfold service install --dir /var/lib/meshfold/node -- --app sampler
    """
    from meshfold.ops.deploy.systemd import nats_unit, node_unit, server_name

    if not re.fullmatch(r"[\w-]+", name, re.ASCII):
        raise ConfigError(f"{name!r} cannot be the name of a unit", fix="use a-z, 0-9 and -", item="--unit")
    if nats_name is not None and not re.fullmatch(r"[\w.:-]+", nats_name, re.ASCII):
        raise ConfigError(
            f"{nats_name!r} cannot be the name of a server",
            fix="use an address or a host name",
            item="--nats-name",
        )
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        raise ConfigError(f"there is no user {user}", fix=f"useradd --system {user}", item="--user") from None
    units = {f"{name}.service": node_unit(folder.absolute(), user, options or ())}
    with as_config_error("install the units"):
        if nats_config is not None:
            config = nats_config.resolve(strict=True)
            unit = "meshfold-nats.service"
            units[unit] = nats_unit(config, user, nats_name or server_name(config, out / unit))
        if not folder.exists():
            folder.mkdir(mode=0o700, parents=True)
            os.chown(folder, account.pw_uid, account.pw_gid)
        for unit, text in units.items():
            write_private(out / unit, text.encode())
            (out / unit).chmod(0o644)
    start = f"systemctl daemon-reload && systemctl enable --now {' '.join(units)}"
    emit(
        {"units": [str(out / unit) for unit in units], "start": start},
        as_json=as_json,
        lines=lambda document: [*(f"wrote {path}" for path in document["units"]), f"start with: {start}"],
    )


@app.command("nats-config")
def write_nats_config(
    folder: Annotated[Path, typer.Option("--dir", help="the state folder of a voter")],
    out: Annotated[Path, typer.Option("--out", help="the file to write (0600)")],
    as_json: AsJson = False,
) -> None:
    """Write one configuration for all NATS servers that `meshfold init --nats` named. Copy it to each of their hosts.

    Example: meshfold service nats-config --dir /var/lib/meshfold/node --out nats.conf
    """
    from meshfold.mesh.member.context import Context
    from meshfold.mesh.member.enrolment import AuthorityFolder
    from meshfold.ops.deploy.systemd import cluster_config

    urls = Context.load(folder / "context.json").url
    text = cluster_config(AuthorityFolder.open(folder / "authority").accounts, urls)
    with as_config_error("write the configuration"):
        write_private(out, text.encode())
    emit(
        {"file": str(out), "servers": urls.split(",")},
        as_json=as_json,
        lines=lambda _: [f"wrote {out} for {urls}"],
    )
