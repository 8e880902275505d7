"""`meshfold new`: create a project from the files in `app_template` or `gateway_template`."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from meshfold_core.errors import ConfigError
from meshfold_ops.cli.options import AsJson
from meshfold_ops.cli.support import emit

__all__ = ("app",)

app = typer.Typer(no_args_is_help=True, help="Create a project from a template.")


@app.command("app")
def new_app(
    folder: Annotated[Path, typer.Argument(help="new or empty directory")] = Path("app"),
    as_json: AsJson = False,
) -> None:
    """Create a small application with two nodes, a schema, a window, rules and tests.

    Example: meshfold new app kilns
    """
    steps = [
        "pytest                # needs no running mesh",
        "python sensor.py      # while `meshfold up` runs",
        "python monitor.py     # in another terminal",
    ]
    _create("app", folder, steps, as_json)


@app.command("gateway")
def new_gateway(
    folder: Annotated[Path, typer.Argument(help="new or empty directory")] = Path("gateway"),
    as_json: AsJson = False,
) -> None:
    """Create a gateway that needs no Python code.

    It polls a simulated press over Modbus, and shows the mean values on a web page.

    Example: meshfold new gateway line-7
    """
    steps = [
        "meshfold network check gateway.toml       # lists the extras that it needs",
        "python -m meshfold.ops.demo.modbus_press  # in another terminal",
        "meshfold network probe gateway.toml --config meshfold.toml",
        "meshfold network run gateway.toml --config meshfold.toml --node gateway  # while `meshfold up` runs",
        "# then open http://127.0.0.1:8090",
    ]
    _create("gateway", folder, steps, as_json)


def _create(kind: str, folder: Path, steps: list[str], as_json: bool) -> None:
    if folder.is_symlink():
        raise ConfigError(
            f"{folder} is a symbolic link",
            fix=f"use a real directory: meshfold new {kind} FOLDER",
            item=str(folder),
        )
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise ConfigError(
            f"{folder} exists and is not an empty folder",
            fix=f"choose another directory: meshfold new {kind} FOLDER",
            item=str(folder),
        )
    template = Path(__file__).with_name(f"{kind}_template")
    names = [source.relative_to(template).with_suffix("") for source in sorted(template.rglob("*.txt"))]
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes((template / f"{name}.txt").read_bytes())
    emit(
        {"folder": str(folder), "files": list(map(str, names))},
        as_json=as_json,
        lines=lambda document: [
            f"created {', '.join(document['files'])}",
            "",
            *(f"  {step}" for step in (f"cd {shlex.quote(str(folder))}", *steps)),
        ],
    )
