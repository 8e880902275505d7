"""`meshfold network`: run, check, draw, watch and import networks of actors."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, Literal

import typer
from meshfold.ops.cli.options import AsJson, Invocation, on_mesh
from meshfold.ops.cli.packs import Config
from meshfold.ops.cli.support import emit, parse_duration

__all__ = ("app",)

app = typer.Typer(no_args_is_help=True, help="Networks of actors, from TOML or JSON files.")

File = Annotated[Path, typer.Argument(help="a network file")]
Actors = Annotated[
    list[str] | None,
    typer.Option("--actors", help="a Python file or module with your own actors; can be repeated"),
]
For = Annotated[str | None, typer.Option("--for", help="stop after this time, such as 15s")]


@app.command()
@on_mesh
def run(
    call: Invocation,
    file: File,
    actors: Actors = None,
    node: Annotated[
        str | None,
        typer.Option(help="join the mesh as this node, and run its part; default: run all, without a mesh"),
    ] = None,
    folder: Annotated[
        Path | None, typer.Option("--dir", help="the folder of that node, if it has joined")
    ] = None,
    store: Annotated[Path | None, typer.Option(help="keep states and waiting events in this file")] = None,
    allow_files: Annotated[
        list[str] | None, typer.Option(help="a folder that templates may read and write")
    ] = None,
    allow_http: Annotated[list[str] | None, typer.Option(help="a host:port that templates may call")] = None,
    allow_listen: Annotated[
        list[str] | None, typer.Option(help="a host:port on which templates may listen")
    ] = None,
    allow_connect: Annotated[
        list[str] | None, typer.Option(help="a host:port that may be reached by other protocols than HTTP")
    ] = None,
    allow_devices: Annotated[list[str] | None, typer.Option(help="a device that may be opened")] = None,
    allow_programs: Annotated[list[str] | None, typer.Option(help="a program that may be started")] = None,
    allow_secrets: Annotated[
        list[str] | None, typer.Option(help="a folder with secrets, or a variable as '$NAME'")
    ] = None,
    for_: For = None,
    once: Annotated[bool, typer.Option("--once", help="stop when the initial events are processed")] = False,
    watch: Annotated[
        bool, typer.Option("--watch", help="show the table of `network watch`, not the values")
    ] = False,
    config: Config = None,
) -> None:
    """Run a network until SIGTERM or Ctrl-C, then drain it. Prints a line for each value of an exposed output.

    Exit code 1 if it could not drain, or with --once if a tick failed.

    Example: meshfold network run desk.toml --once
    """
    import contextlib

    from meshfold.core.actors import Effects
    from meshfold.core.stores import Keyspace
    from meshfold.ops.cli.network_files import load
    from meshfold.ops.cli.network_run import joined, naming_options, serve
    from meshfold.ops.packs import Packs

    for_s = None if for_ is None else parse_duration(for_, "--for")
    effects = Effects(
        files=allow_files or (),
        http=allow_http or (),
        listen=allow_listen or (),
        connect=allow_connect or (),
        devices=allow_devices or (),
        programs=allow_programs or (),
        secrets=allow_secrets or (),
    )
    packs = Packs.open(config)
    with contextlib.ExitStack() as held, naming_options():
        options: dict[str, Any] = {"effects": effects, "packs": packs}
        if node is not None or folder is not None:
            # Mistakes in the file are found before the node connects.
            load(file, actors, **options).graph.close()
            options |= held.enter_context(joined(call, node, folder, config, packs))
        if store is not None:
            options["store"] = held.enter_context(Keyspace(store))
        holds = serve(
            load(file, actors, **options), for_s=for_s, once=once, watch=watch, as_json=call.as_json
        )
    raise typer.Exit(0 if holds else 1)


@app.command()
def check(
    file: File,
    actors: Actors = None,
    strict: Annotated[bool, typer.Option("--strict", help="exit code 1 also for warnings")] = False,
    config: Config = None,
    as_json: AsJson = False,
) -> None:
    """Find unknown names, type errors, cycles, orphans and unbounded state. Starts no actor. Exit code 1 for errors.

    Example: meshfold network check desk.toml
    """
    from meshfold.ops.cli.network_files import review

    reviewed = review(file, actors, config)
    lines = [f"{kind}: {text}" for kind in ("error", "warning") for text in reviewed[f"{kind}s"]]
    lines += [f"needs --allow-{effect}" for effect in reviewed["effects"]]
    lines.append(
        f"{file}: {reviewed['actors']} actors, {len(reviewed['errors'])} errors, {len(reviewed['warnings'])} warnings"
    )
    emit(reviewed, as_json=as_json, lines=lambda _: lines)
    raise typer.Exit(1 if reviewed["errors"] or (strict and reviewed["warnings"]) else 0)


@app.command()
def show(
    file: File,
    actors: Actors = None,
    kind: Annotated[
        Literal["text", "mermaid", "svg"], typer.Option("--as", help="text, mermaid or svg")
    ] = "text",
    expand: Annotated[bool, typer.Option("--expand", help="show the actors inside subgraphs")] = False,
    config: Config = None,
    as_json: AsJson = False,
) -> None:
    """Draw a network. Starts no actor.

    Example: meshfold network show desk.toml --as svg
    """
    from meshfold.ops.cli.network_files import load
    from meshfold.ops.packs import Packs

    net = load(file, actors, packs=Packs.open(config))
    diagram = net.diagram(kind, expand=expand)
    emit(
        {"network": net.name, "kind": kind, "diagram": diagram},
        as_json=as_json,
        lines=lambda _: diagram.splitlines(),
    )


@app.command()
@on_mesh
def watch(
    call: Invocation,
    name: Annotated[str, typer.Argument(help="the name of a network; default: all")] = "",
    every: Annotated[str, typer.Option(help="time between two samples")] = "1s",
    for_: For = None,
) -> None:
    """Show rates, queue depths and failures of the actors on all nodes, live. Without a terminal, show one sample.

    Example: meshfold network watch desk
    """
    from meshfold.ops.cli.network_watch import watch_mesh

    watch_mesh(
        call, name, parse_duration(every, "--every"), None if for_ is None else parse_duration(for_, "--for")
    )


@app.command("import")
def import_(
    export: Annotated[Path, typer.Argument(help="a graph that reflow has exported as JSON")],
    file: Annotated[Path, typer.Argument(help="the network file to create")],
    actors: Actors = None,
    partial: Annotated[
        bool, typer.Option("--partial", help="use placeholders for what has no equivalent")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Convert a reflow graph to a network file, and list every change.

    Example: meshfold network import graph.json desk.toml
    """
    from meshfold.core.actors import Network
    from meshfold.core.actors.files.syntax import read_file
    from meshfold.core.errors import ConfigError
    from meshfold.ops.cli.network_files import actors_of

    if file.exists():
        raise ConfigError(f"{file} exists", fix="name a new file", item=str(file))
    net = Network.from_reflow(read_file(export), partial=partial, actors=actors_of(actors))
    net.save(file)
    changes = net.import_report
    emit(
        {"file": str(file), "changes": changes}, as_json=as_json, lines=lambda _: [*changes, f"wrote {file}"]
    )
