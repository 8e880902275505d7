"""`meshfold network`: run, check, probe, draw, watch and import networks of actors and gateways."""

from pathlib import Path
from typing import Annotated, Literal

import typer

from meshfold_ops.cli.options import AsJson, Invocation, on_mesh
from meshfold_ops.cli.packs import Config
from meshfold_ops.cli.support import emit, parse_duration

__all__ = ("app",)

app = typer.Typer(
    no_args_is_help=True, description="Run and inspect actor networks that are defined in TOML or JSON files."
)

File = Annotated[Path, typer.Argument(description="path of the network file")]
Actors = Annotated[
    list[str] | None,
    typer.Option(
        "--actors", description="Python file or module that defines your own actors; can be repeated"
    ),
]
For = Annotated[str | None, typer.Option("--for", description="stop after this time, such as 15s")]
Variables = Annotated[
    list[str] | None, typer.Option(metavar="NAME=VALUE", description="value of a variable of a gateway file")
]
AllowFiles = Annotated[
    list[str] | None, typer.Option(description="directory that templates may read and write")
]


@app.command()
@on_mesh
def run(
    call: Invocation,
    file: File,
    actors: Actors = None,
    node: Annotated[
        str | None,
        typer.Option(
            description="connect as this node, and run only its actors; default: run all actors,"
            " without a mesh"
        ),
    ] = None,
    folder: Annotated[
        Path | None,
        typer.Option(
            "--state-dir",
            description="state directory of a node that has joined, or of a gateway without a mesh",
        ),
    ] = None,
    store: Annotated[
        Path | None, typer.Option(description="persist state and pending events in this file")
    ] = None,
    allow_files: AllowFiles = None,
    allow_http: Annotated[
        list[str] | None, typer.Option(description="host:port to which templates may send HTTP requests")
    ] = None,
    allow_listen: Annotated[
        list[str] | None, typer.Option(description="host:port on which templates may listen")
    ] = None,
    allow_connect: Annotated[
        list[str] | None, typer.Option(description="host:port from which cameras may read")
    ] = None,
    allow_devices: Annotated[
        list[str] | None, typer.Option(description="device that templates may read")
    ] = None,
    allow_secrets: Annotated[
        list[str] | None,
        typer.Option(
            description="secret of a template and its server, as PATH@host:port or '$NAME@host:port'"
        ),
    ] = None,
    allow_programs: Annotated[
        list[str] | None, typer.Option(description="program that may be started")
    ] = None,
    for_: For = None,
    once: Annotated[
        bool, typer.Option("--once", description="stop when the initial events are processed")
    ] = False,
    watch: Annotated[
        bool,
        typer.Option(
            "--watch", description="show the table of `meshfold network watch` instead of the values"
        ),
    ] = False,
    var: Variables = None,
    config: Config = None,
) -> None:
    """Run a network file.

    The command prints a line for each value of an exposed output. On SIGTERM or Ctrl-C, it drains the network
    and exits. It exits with 1 if the network could not drain or, with --once, if a tick failed.

    A gateway reloads its file when the file changes. If all its routes are local, it needs no mesh, and keeps
    its state in .meshfold beside the file, or in --state-dir.

    Example: meshfold network run desk.toml --once
    """
    from meshfold_connectors.gateway.document import is_gateway, may_be_gateway
    from meshfold_ops.cli.network_run import RunTarget, run_gateway, run_network

    for_s = None if for_ is None else parse_duration(for_, "--for")
    allowed = {"files": allow_files, "http": allow_http, "listen": allow_listen, "connect": allow_connect}
    allowed |= {"devices": allow_devices, "programs": allow_programs, "secrets": allow_secrets}
    where = RunTarget(call, node, folder, config, allowed)
    has_other_options = once or watch or store is not None
    if may_be_gateway(file) if where.has_state(file) and not has_other_options else is_gateway(file):
        return run_gateway(file, actors, var, where, for_s, has_other_options=has_other_options)
    holds = run_network(file, actors, where, store, for_s=for_s, once=once, watch=watch)
    raise typer.Exit(0 if holds else 1)


@app.command()
def check(
    file: File,
    actors: Actors = None,
    strict: Annotated[
        bool, typer.Option("--strict", description="also exit with 1 if there are warnings")
    ] = False,
    var: Variables = None,
    config: Config = None,
    as_json: AsJson = False,
) -> None:
    """Validate a network file without starting any actor.

    The command finds unknown names, type errors, cycles, orphans and unbounded state, and exits with 1 if
    there are errors.

    For a gateway, it also lists the connections that it names, the extras to install, and the rules that its
    node needs. It does not read any secrets.

    Example: meshfold network check desk.toml
    """
    import json

    from meshfold_connectors.gateway.document import is_gateway
    from meshfold_ops.cli.network_files import review

    if is_gateway(file):
        from meshfold_ops.cli.gateways import review_gateway

        reviewed = review_gateway(file, actors, config, var)
    else:
        reviewed = review(file, actors, config)
    lines = [f"{kind}: {text}" for kind in ("error", "warning") for text in reviewed[f"{kind}s"]]
    lines += [f"needs --allow-{effect}" for effect in reviewed["effects"]]
    if needs := reviewed.get("needs"):
        for name, own in needs["connections"].items():
            write = ", write = true" if own["write"] else ""
            lines.append(f'needs the connection {name} with use = "{own["use"]}"{write}')
        lines += [f"needs the extra meshfold[{extra}]" for extra in needs["extras"]]
        lines += [f"needs the rule {key} = {json.dumps(texts)}" for key, texts in needs["rules"].items()]
    counts = [f"{reviewed[kind]} {kind}" for kind in ("sources", "actors", "sinks") if kind in reviewed]
    counts += [f"{len(reviewed[kind])} {kind}" for kind in ("errors", "warnings")]
    lines.append(f"{file}: {', '.join(counts)}")
    emit(reviewed, as_json=as_json, lines=lambda _: lines)
    raise typer.Exit(1 if reviewed["errors"] or (strict and reviewed["warnings"]) else 0)


@app.command()
def probe(
    file: File,
    actors: Actors = None,
    timeout: Annotated[str, typer.Option(description="how long to wait for each source")] = "10s",
    allow_files: AllowFiles = None,
    var: Variables = None,
    node: Annotated[str, typer.Option(description="the name that {self} stands for")] = "",
    config: Config = None,
    as_json: AsJson = False,
) -> None:
    """Read each source of a gateway once, and print its raw messages and its readings.

    This needs no mesh, and does not disturb the sessions of a running gateway. Exits with 1 if a source
    returns nothing or the quality of a reading is not good.

    Example: meshfold network probe gateway.toml
    """
    import asyncio
    import dataclasses

    import msgspec

    from meshfold_connectors.gateway import probe as probing
    from meshfold_ops.cli.gateways import checked_plan, environment_of, probe_lines

    allowed = {"files": allow_files}
    environment = dataclasses.replace(environment_of(config, actors, allowed, var), node=node)
    plan = checked_plan(file, environment, with_sinks=False)
    probed = asyncio.run(probing.probe(plan, parse_duration(timeout, "--timeout")))
    emit({"sources": msgspec.to_builtins(probed)}, as_json=as_json, lines=lambda _: probe_lines(probed))
    is_good = all(own.readings and all(item.quality == "good" for item in own.readings) for own in probed)
    raise typer.Exit(0 if is_good else 1)


@app.command()
def show(
    file: File,
    actors: Actors = None,
    kind: Annotated[
        Literal["text", "mermaid"], typer.Option("--as", description="output format: text or mermaid")
    ] = "text",
    expand: Annotated[bool, typer.Option("--expand", description="show the actors inside subgraphs")] = False,
    var: Variables = None,
    config: Config = None,
    as_json: AsJson = False,
) -> None:
    """Draw a network as text or as a Mermaid diagram, without starting any actor.

    Example: meshfold network show desk.toml --as mermaid
    """
    from meshfold_connectors.gateway.document import is_gateway
    from meshfold_ops.cli.network_files import load
    from meshfold_ops.packs.store import Packs

    if is_gateway(file):
        from meshfold_ops.cli.gateways import actors_in

        net = actors_in(file, actors, config, var)
    else:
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
    name: Annotated[str, typer.Argument(description="name of a network; default: all")] = "",
    every: Annotated[str, typer.Option(description="interval between samples")] = "1s",
    for_: For = None,
) -> None:
    """Show live rates, queue depths and failures of the actors on all nodes.

    If the output is not a terminal, the command prints one sample and exits.

    Example: meshfold network watch desk
    """
    from meshfold_ops.cli.network_watch import watch_mesh

    watch_mesh(
        call, name, parse_duration(every, "--every"), None if for_ is None else parse_duration(for_, "--for")
    )


@app.command("import")
def import_(
    export: Annotated[Path, typer.Argument(description="a graph that reflow has exported as JSON")],
    file: Annotated[Path, typer.Argument(description="the network file to create")],
    actors: Actors = None,
    partial: Annotated[
        bool, typer.Option("--partial", description="use placeholders for components that have no equivalent")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Convert a reflow graph to a network file, and list every change.

    Example: meshfold network import graph.json desk.toml
    """
    from meshfold_actors.files.syntax import read_file
    from meshfold_actors.network import Network
    from meshfold_core.errors import ConfigError
    from meshfold_ops.cli.network_files import actors_of

    if file.exists():
        raise ConfigError(f"{file} exists", fix="choose a path that does not exist", item=str(file))
    net = Network.from_reflow(read_file(export), partial=partial, actors=actors_of(actors))
    net.save(file)
    changes = net.import_report
    emit(
        {"file": str(file), "changes": changes}, as_json=as_json, lines=lambda _: [*changes, f"wrote {file}"]
    )
