"""The program that each node process of `meshfold up` runs.

Its usage is `python -m meshfold_ops.demo.node_main NAME CONTEXT [MARKS]`. Without MARKS, the node does not
take part in the demo. It sends messages to its parent as JSON lines on stdout, and stops cleanly on SIGTERM.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import GrantDenied, MeshfoldError, NotLeader
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, route
from meshfold_mesh.member.context import Context
from meshfold_mesh.node import Node
from meshfold_mesh.node.apps.host_sampler import SCHEMA, Sample, Sampler, routes_of
from meshfold_mesh.protocol.credentials import KEYS, FetchKeys
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_ops.demo.members import WORKERS

__all__ = ("PRESSURE", "main")

READY_S = 20.0
#: Events of each route whose causes `why` can find.
HISTORY = 1024
#: The route that the hub derives from those of the edge, and the election whose leader derives it.
PRESSURE: Route[Sample] = route("hub", "host", "pressure", schema=SCHEMA)
WRITER = "pressure"


def notify_parent(event: str, **fields: Any) -> None:
    """Send a message to the parent."""
    sys.stdout.write(json.dumps({"event": event, **fields}) + "\n")
    sys.stdout.flush()


async def edge(node: Node, marks: dict[str, str], stop: asyncio.Event) -> None:
    """Publish measurements of this host."""
    for r in routes_of().values():
        node.bridge.graph.flow.retain(r, history=HISTORY)
        await node.bridge.share(r).ready(READY_S)
    node.bridge.read(PRESSURE)
    notify_parent("ready")
    await Sampler(node.bridge.graph, routes_of(), marks).run(stop)


async def hub(node: Node, marks: dict[str, str], stop: asyncio.Event) -> None:
    """Read all routes, and derive one route from two of them.

    Only the leader of an election derives the route, so that it is published once.
    """
    for r in (*routes_of().values(), PRESSURE):
        node.bridge.graph.flow.retain(r, history=HISTORY)
    routes = routes_of()
    cpu = routes["cpu"]
    memory = routes["memory"]

    def derive(event: Event[Sample]) -> None:
        other = node.bridge.graph.latest(memory)
        if other is not None:
            pressure = max(event.value.values["percent"], other.value.values["percent"])
            node.bridge.graph.publish(
                PRESSURE,
                Sample({"percent": pressure}, marks["pressure"]),
                parents=(event, other),
                correlation=marks["pressure"],
            )

    async def derive_while_leading() -> None:
        while True:
            with contextlib.suppress(NotLeader):
                async with node.election(WRITER).lead():
                    with node.bridge.graph.observe(cpu, derive):
                        await asyncio.Event().wait()

    for r in routes.values():
        node.bridge.read(r)
    await node.bridge.share(PRESSURE).ready(READY_S)
    notify_parent("ready")
    await first_of(derive_while_leading(), stop.wait())


def _denial(node: Node, route: str, action: str, error: MeshfoldError) -> dict[str, str]:
    return {"node": node.name, "route": route, "action": action, "code": error.code, "error": str(error)}


async def outsider(node: Node, marks: dict[str, str], stop: asyncio.Event) -> None:
    """Try to read without a grant, and report that both the node and the broker deny it."""
    target = routes_of()["cpu"]
    try:
        node.bridge.read(target)
    except GrantDenied as error:
        notify_parent("refused", **_denial(node, target.text, "META_READ", error))
    subjects = Subjects(node.admin.context.cluster, node.admin.context.site)
    try:
        await node.diagnostics.transport.subscribe(
            subjects.route_any_site("d", target.addr), lambda message: None
        )
    except GrantDenied as error:
        notify_parent("refused", **_denial(node, target.text, "subscribe", error))
    try:
        await node.admin.query(KEYS, FetchKeys([]), timeout=READY_S)
    except MeshfoldError as error:
        notify_parent("refused", **_denial(node, "", "keys", error))
    notify_parent("ready")
    await stop.wait()


async def worker(node: Node, marks: dict[str, str], stop: asyncio.Event) -> None:
    """Take part in the election of the workers, and report when this node leads."""

    async def lead() -> None:
        while True:
            with contextlib.suppress(NotLeader):
                async with node.election("workers").lead():
                    notify_parent("leading", node=node.name)
                    await asyncio.Event().wait()

    notify_parent("ready")
    await first_of(lead(), stop.wait())


ROLES = {"edge": edge, "hub": hub, "outsider": outsider} | dict.fromkeys(WORKERS, worker)


async def run(name: str, context: Path, marks: dict[str, str] | None) -> None:
    """Run one node until SIGTERM."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    # `up` shows a trace, so spans are recorded without a receiver, too. Each node is its own service.
    # Each node of the demo is a service of its own.
    os.environ.pop("OTEL_SERVICE_NAME", None)
    telemetry = replace(TelemetrySettings.from_environ(os.environ), on=True)
    async with Node(name, Context.load(context), telemetry=telemetry) as node:
        notify_parent("identity", name=name, id=node.id, incarnation=node.incarnation)
        if marks is None:
            notify_parent("ready")
            await stop.wait()
        else:
            # Members with other names are readers.
            await ROLES.get(name, reader)(node, marks, stop)
    notify_parent("drained")


async def reader(node: Node, marks: dict[str, str], stop: asyncio.Event) -> None:
    """Read everything."""
    for r in routes_of().values():
        node.bridge.read(r)
    notify_parent("ready")
    await stop.wait()


def main() -> None:
    """Run the node process."""
    name, context, *files = sys.argv[1:]
    marks = json.loads(Path(files[0]).read_text()) if files else None
    try:
        asyncio.run(run(name, Path(context), marks))
    except MeshfoldError as error:
        sys.stderr.write(f"{name}: {error}\n")
        sys.exit(2)


if __name__ == "__main__":
    main()
