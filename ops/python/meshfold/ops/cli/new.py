"""`meshfold new`: create a project from the files in `app_template`."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated, Final

import typer
from meshfold.core.errors import ConfigError
from meshfold.ops.cli.options import AsJson
from meshfold.ops.cli.support import emit

__all__ = ("app",)

TEMPLATE: Final = Path(__file__).with_name("app_template")
app = typer.Typer(no_args_is_help=True, help="Create a project.")


@app.command("app")
def new_app(
    folder: Annotated[Path, typer.Argument(help="a new or empty folder")] = Path("app"),
    as_json: AsJson = False,
) -> None:
    """Create a small application: two nodes, a schema, a window, rules and tests.

    Example: meshfold new app kilns
    """
    if folder.is_symlink():
        raise ConfigError(
            f"{folder} is a symbolic link", fix="name a folder: meshfold new app FOLDER", item=str(folder)
        )
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise ConfigError(
            f"{folder} exists and is not an empty folder",
            fix="name another: meshfold new app FOLDER",
            item=str(folder),
        )
    folder.mkdir(parents=True, exist_ok=True)
    sources = sorted(TEMPLATE.glob("*.txt"))
    for source in sources:
        (folder / source.stem).write_bytes(source.read_bytes())
    emit(
        {"folder": str(folder), "files": [source.stem for source in sources]},
        as_json=as_json,
        lines=lambda document: [
            f"created {', '.join(document['files'])}",
            "",
            f"  cd {shlex.quote(str(folder))}",
            "  pytest                # needs no running mesh",
            "  python sensor.py      # while `meshfold up` runs",
            "  python monitor.py     # in another terminal",
        ],
    )
