"""`meshfold new`: create a project from the files in `app_template` or `gateway_template`."""

import json
import re
import shlex
from importlib.metadata import distribution
from pathlib import Path
from typing import Annotated

import typer

from meshfold_core.errors import ConfigError
from meshfold_ops.cli.options import AsJson
from meshfold_ops.cli.support import emit

__all__ = ("app",)

app = typer.Typer(no_args_is_help=True, description="Create a project from a template.")


@app.command("app")
def new_app(
    folder: Annotated[Path, typer.Argument(description="new or empty directory")] = Path("app"),
    as_json: AsJson = False,
) -> None:
    """Create a small application with two nodes, a schema, a window, rules, tests and a Dockerfile.

    Example: meshfold new app kilns
    """
    steps = [
        "uv sync && . .venv/bin/activate",
        "pytest                # needs no running mesh",
        "python sensor.py      # while `meshfold up` runs",
        "python monitor.py     # in another terminal",
    ]
    _create("app", folder, steps, as_json)


@app.command("gateway")
def new_gateway(
    folder: Annotated[Path, typer.Argument(description="new or empty directory")] = Path("gateway"),
    as_json: AsJson = False,
) -> None:
    """Create a gateway that needs no Python code.

    It polls a simulated press over Modbus, and shows the mean values on a web page. The project also has
    rules, tests and a Dockerfile.

    Example: meshfold new gateway line-7
    """
    steps = [
        "uv sync && . .venv/bin/activate",
        "pytest                                    # needs no running mesh",
        "meshfold network check gateway.toml       # lists the extras that it needs",
        "python -m meshfold.ops.demo.modbus_press  # in another terminal",
        "meshfold network probe gateway.toml",
        "meshfold network run gateway.toml --node gateway  # while `meshfold up` runs",
        "# then open http://127.0.0.1:8090",
    ]
    _create("gateway", folder, steps, as_json)


def _project_name(folder: Path) -> str:
    """Return the name of the folder as the name of a Python project (PEP 508)."""
    name = re.sub("[^a-z0-9]+", "-", folder.resolve().name.lower()).strip("-")
    return "app" if name in ("", "meshfold") else name


def _source() -> str:
    """Return the end of a requirement that installs the running Meshfold from where it came (PEP 610).

    A requirement without an address would fetch whichever package has that name on the index.
    """
    installed = distribution("meshfold")
    if (text := installed.read_text("direct_url.json")) is None:
        return f"=={installed.version}"
    origin = json.loads(text)
    if vcs := origin.get("vcs_info"):
        return f" @ {vcs['vcs']}+{origin['url']}@{vcs['commit_id']}"
    return f" @ {origin['url']}"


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
        text = (template / f"{name}.txt").read_text(encoding="utf-8")
        text = text.replace("@NAME@", _project_name(folder)).replace("@SOURCE@", _source())
        (folder / name).write_text(text, encoding="utf-8")
    emit(
        {"folder": str(folder), "files": list(map(str, names))},
        as_json=as_json,
        lines=lambda document: [
            f"created {', '.join(document['files'])}",
            "",
            *(f"  {step}" for step in (f"cd {shlex.quote(str(folder))}", *steps)),
        ],
    )
