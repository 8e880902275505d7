"""Command support for gateways, which are network files with routes, sources or sinks."""

import asyncio
import json
import math
import site
import sys
import sysconfig
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from meshfold_actors.effects import Effects
from meshfold_actors.files.syntax import parse, read_file
from meshfold_actors.network import Network
from meshfold_connectors.gateway.assigned import AssignedGateway
from meshfold_connectors.gateway.lifecycle import GatewayLifecycle
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_connectors.gateway.probe import ProbedReading, ProbeResult
from meshfold_connectors.gateway.runner import Gateway
from meshfold_connectors.gateway.summary import summary_of
from meshfold_connectors.gateway.variables import ANY_NODE
from meshfold_core.errors import ConfigError, WiringError
from meshfold_core.graph import Graph
from meshfold_core.logs import printable
from meshfold_mesh.base.files import resolves_outside
from meshfold_mesh.member.config.settings import load_allow_settings, load_connections
from meshfold_mesh.node import Node
from meshfold_mesh.rules.verbs import SELF
from meshfold_ops.cli.network_files import actors_of, findings_of
from meshfold_ops.cli.support import say
from meshfold_ops.packs.store import Packs

__all__ = (
    "actors_in",
    "announce",
    "checked_plan",
    "environment_of",
    "open_gateway",
    "probe_lines",
    "require_protected",
    "review_gateway",
    "serve_gateway",
)


def environment_of(
    config: Path | None,
    modules: list[str] | None,
    allowed: Mapping[str, Any],
    variables: list[str] | None = None,
    *,
    enforces: bool = True,
) -> GatewayEnvironment:
    """Return what the operator's settings make available to a gateway file.

    :param variables: the values of `--var`
    :raises ConfigError: if the settings or options are invalid
    """
    settings = load_allow_settings(config, allowed)
    return GatewayEnvironment(
        Effects(**settings.effects()),
        actors_of(modules),
        Packs.open(config),
        enforces,
        variables=dict(map(_variable, variables or ())),
        packages=settings.packages,
        connections=load_connections(config),
        earlier_write=settings.write,
    )


def _variable(text: str) -> tuple[str, object]:
    """Parse `NAME=VALUE`. A value that is not TOML is a string."""
    name, is_assignment, value = text.partition("=")
    if not is_assignment:
        raise ConfigError(f"{text!r:.100} has no value", fix="write --var NAME=VALUE", item="--var")
    try:
        return name, parse(f"value = {value}", "toml", "--var")["value"]
    except WiringError:
        return name, value


def require_protected(environment: GatewayEnvironment, paths: Mapping[str, str | Path | None]) -> None:
    """Check that a file of the rules cannot extend the allow list, read the node's keys, or install code.

    :param paths: what must be out of reach besides the packs and Python, by its description
    :raises ConfigError: if an allowed folder contains one of them or is inside it, or contains a folder from
        which Python imports
    """
    packs = environment.packs.folder if isinstance(environment.packs, Packs) else None
    python = (sys.prefix, sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
    protected = [*paths.items(), ("the packs", packs), *(("the Python installation", own) for own in python)]
    effects = environment.effects
    for folder in map(Path, (*effects.files, *effects.secret_paths())):
        reached = [
            (what, path)
            for what, path in protected
            if path and not (resolves_outside(Path(path), folder) and resolves_outside(folder, Path(path)))
        ]
        # The working directory can be among these, so the folders inside them may be allowed.
        reached += [("Python modules", path) for path in sys.path if not resolves_outside(Path(path), folder)]
        for what, path in reached:
            raise ConfigError(
                f"the allow list includes {folder}, so the rules could reach {what} in {path or '.'}",
                fix="allow only separate directories with the gateway's data and secrets",
                item="allow",
            )


def announce(gateway: GatewayLifecycle) -> None:
    """Print what the gateway reads and writes, whenever that changes."""
    last: list[str] = []

    def show(plan: Plan) -> None:
        if isinstance(gateway, AssignedGateway):
            revision = gateway.revision
            say(
                "waiting for a gateway file"
                if revision is None
                else f"{plan.file} runs at revision {revision}"
            )
        if (lines := summary_of(plan)) != last:
            last[:] = lines
            for line in lines:
                say(line)

    gateway.on_start = show


def checked_plan(file: Path, environment: GatewayEnvironment, *, with_sinks: bool = True) -> Plan:
    """Return the plan of a file, or raise its first error."""
    plan = Plan(file, read_file(file), environment, with_sinks=with_sinks)
    if plan.errors:
        raise plan.errors[0]
    return plan


def actors_in(
    file: Path, modules: list[str] | None, config: Path | None, variables: list[str] | None
) -> Network:
    """Return the actors of a gateway, with its routes as exposed ports."""
    return checked_plan(file, environment_of(config, modules, {}, variables, enforces=False)).declare(
        Graph()
    )[0]


def review_gateway(
    file: Path, modules: list[str] | None, config: Path | None, variables: list[str] | None = None
) -> dict[str, Any]:
    """Return the result of `review` for a gateway, with an additional `needs` entry.

    That entry lists the connections that it names, the extras to install, and the rules of its node.
    """
    plan = Plan(file, read_file(file), environment_of(config, modules, {}, variables, enforces=False))
    with Graph() as graph:
        net = None if plan.errors else plan.declare(graph)[0]
        findings = findings_of(net)
    used = {end for link in plan.links for end in (link.source, link.sink)}
    used |= {entry.into for entry in plan.document.sources.values()}
    used |= {entry.of for entry in plan.document.sinks.values()}
    used.update(plan.routes if plan.api else ())
    findings["warnings"] += [f"nothing uses the route {name}" for name in plan.routes if name not in used]
    connections = {
        name: {"use": use, "write": write} for name, (use, write) in plan.needed_connections.items()
    }
    review = {
        "network": plan.network.name,
        "actors": len(plan.network.actors),
        "sources": len(plan.document.sources),
        "sinks": len(plan.document.sinks),
        "errors": [str(error) for error in plan.errors],
        **findings,
        "needs": {"connections": connections, "extras": plan.extras, "rules": plan.rules},
    }
    named: dict[str, Any] = json.loads(json.dumps(review).replace(ANY_NODE, SELF))
    return named


def open_gateway(file: Path, environment: GatewayEnvironment, find_folder: Callable[[], Path]) -> Gateway:
    """Return a gateway with a runnable version, so that errors surface before its node joins or connects.

    :param find_folder: returns the folder of the node. It is called only if the file has an error
    :raises MeshfoldError: the first error of the file, unless that folder has a saved version that may run
    """
    gateway = Gateway(file, environment)
    announce(gateway)
    if gateway.refusal is not None:
        try:
            folder = find_folder()
        except ConfigError:
            raise gateway.refusal from None
        gateway.choose_version(folder)
    return gateway


def serve_gateway(gateway: Gateway, open_node: Callable[[], Node], for_s: float | None) -> None:
    """Run a gateway until it receives a signal, or for `for_s` seconds."""
    end_s = math.inf

    async def app(node: Node, stop: asyncio.Event) -> None:
        nonlocal end_s
        loop = asyncio.get_running_loop()
        if for_s is not None:
            end_s = min(end_s, loop.time() + for_s)
            loop.call_at(end_s, stop.set)
        await gateway.run(node, stop)

    node = open_node()
    gateway.report_refusal(node)
    node.run(app)
    while gateway.pop_restart_request():
        open_node().run(app)


def probe_lines(probed: list[ProbeResult]) -> list[str]:
    """Return a line for each message, each reading and each warning."""
    lines: list[str] = []
    for source in probed:
        for message in source.messages:
            payload = "(tombstone)" if message.payload is None else message.payload
            lines.append(f"{source.source} received {message.topic}: {payload}")
            results = (
                map(_reading_line, message.readings) if message.readings else [f"skipped: {message.reason}"]
            )
            lines += [f"  {result}" for result in results]
        shown = {_reading_line(reading) for message in source.messages for reading in message.readings}
        lines += [
            f"{source.source} {line}" for line in map(_reading_line, source.readings) if line not in shown
        ]
        lines += [f"{source.source}: {text}" for text in (*source.warnings, source.error) if text]
    return list(map(printable, lines))


def _reading_line(reading: ProbedReading) -> str:
    key = f"{reading.key} " if reading.key else ""
    if reading.quality != "good":
        return f"{key}is {reading.quality}: {reading.reason}"
    at = "" if reading.time is None else f"  {datetime.fromtimestamp(reading.time // 10**9, UTC):%FT%TZ}"
    return f"{key}= {json.dumps(reading.value, ensure_ascii=False)}{at}"
