"""What the tests of durable routes share."""

import asyncio
import shutil
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import WAIT_S
from meshfold.core import Event, Route, Schema, route
from meshfold.mesh import Handler, Node, Publisher
from meshfold.security import Capability, Grant
from meshfold_core.model.registry import Action
from meshfold_mesh.durable.writing.progress_reporter import ProgressReporter
from meshfold_mesh.member.enrolment import AuthorityFolder, identity_of
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.grants import GRANT_ISSUE, IssueGrant

POLL_S = 0.02
COUNTS = route("edge", "line", "counts", schema=Schema.int(), retention="7d")
BLOBS = route("edge", "line", "blobs", schema=Schema.bytes(), retention="7d")
LATEST_COUNTS = COUNTS.with_options(retention=None, latest=True)
LIVE_COUNTS = COUNTS.with_options(retention=None)
READING = Action.META_READ | Action.PAYLOAD_OPEN


def collect(node: Node, r: Route[Any] = COUNTS) -> list[Event[Any]]:
    """Return a list that gets the events of a route."""
    events: list[Event[Any]] = []
    node.bridge.graph.observe(r, events.append, replay_latest=False)
    return events


def consume(
    node: Node, events: list[Event[Any]], r: Route[Any] = COUNTS, name: str = "billing", **options: Any
) -> Handler[Any, Any]:
    """Append the events of a route to a list, in a handler that saves its offset."""

    async def append(event: Event[Any]) -> None:
        events.append(event)

    return node.on(r, name=name, **options)(append)


def disable_clock_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let quiet writers add nothing to the store, so that a test can count its messages."""
    monkeypatch.setattr(ProgressReporter, "report_if_due", lambda *_: False)
    monkeypatch.setattr(ProgressReporter, "declare", lambda *_: None)


def values(events: Iterable[Event[Any]]) -> list[Any]:
    return [event.value for event in events]


async def store(node: Node, bridge: Publisher, items: Iterable[Any], key: str | None = None) -> None:
    """Publish, and wait for the broker."""
    for item in items:
        node.bridge.graph.publish(bridge.route, item, key=key)
    await bridge.reached("broker", WAIT_S)


async def read_all(
    mesh: LocalMesh, r: Route[Any] = COUNTS, node: str = "reader", **options: Any
) -> list[Event[Any]]:
    """Start a node, and return what it reads from the store."""
    async with mesh.node(node) as reader:
        events = collect(reader, r)
        bridge = await reader.bridge.read(r, **options).ready(WAIT_S)
        await eventually(lambda: bridge.counters["caught_up"])
    return events


async def consume_all(
    mesh: LocalMesh, r: Route[Any] = COUNTS, name: str = "billing", at_least: int = 0
) -> list[Event[Any]]:
    """Start the node `reader`, and return what a handler gets after its saved offset."""
    events: list[Event[Any]] = []
    async with mesh.node("reader") as reader:
        handler = consume(reader, events, r, name)
        await handler.ready(WAIT_S)
        await eventually(
            lambda: (
                len(events) >= at_least and handler.counters["caught_up"] and not handler.counters["waiting"]
            )
        )
    return events


async def eventually(condition: Callable[[], object]) -> None:
    """As `until`, for conditions that take seconds."""
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110 - the condition depends on other nodes
            await asyncio.sleep(POLL_S)


async def grant(mesh: LocalMesh, operator: Node, name: str, actions: Action, r: Route[Any] = COUNTS) -> Grant:
    """Issue a grant."""
    assert mesh.context is not None and mesh.context.authority_dir is not None
    mesh.node(name)
    now_ms = time.time_ns() // 1_000_000
    issued = AuthorityFolder.open(mesh.context.authority_dir).issuer.issue_grant(
        identity_of(mesh.context, name).node_pub,
        (Capability(actions, r.address),),
        not_before_ms=now_ms,
        not_after_ms=now_ms + 3_600_000,
        policy_epoch=parts_of(operator).trust.policy_epoch,
    )
    await operator.admin.query(GRANT_ISSUE, IssueGrant(issued.raw), node="hub", timeout=WAIT_S)
    return issued


def restart_server(mesh: LocalMesh, change: Callable[[Path], object] = shutil.rmtree) -> None:
    """Stop the server, change its store (by default: wipe it), and start it again."""
    assert mesh.server is not None
    mesh.server.stop()
    change(mesh.state_dir / "server" / "jetstream")
    mesh.restart_server()
