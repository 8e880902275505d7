"""Runs the startup steps of a node that need the broker or a voter.

A node that has joined before does not wait for these steps. It starts offline: its program runs and records
events, while `start_in_background` retries the steps until they succeed. A node that cannot start offline
waits for the steps in `start_within` instead.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import (
    ConfigError,
    FrameRejected,
    GrantDenied,
    GrantExpired,
    MeshfoldError,
    TransportClosed,
    TransportTimeout,
)
from meshfold_core.logs import get_logger
from meshfold_mesh.transport.dialing import RECONNECT

__all__ = ("StartupStep", "start_in_background", "start_within")

#: Seconds after which a node starts offline, unless a step fails earlier.
ALONE_S: Final = 4.0
PROBLEM: Final = "alone"

#: A startup step. It may be called again after an error.
StartupStep = Callable[[], Awaitable[object]]

_log = get_logger("meshfold.mesh")


async def start_in_background(name: str, scope: Scope, steps: Sequence[StartupStep]) -> None:
    """Run the steps in order.

    Return when they are done, when one has to be retried, or after `ALONE_S`. The remaining steps run in the
    scope.

    :param name: the node's name, for messages
    :raises MeshfoldError: if the mesh rejects the node before this function returns. A later rejection fails
        the scope
    """
    decided = asyncio.Event()
    refusals: list[MeshfoldError] = []
    #: The error classes that were logged. It is empty unless the node has started offline.
    reasons: set[type] = set()

    def go_on_alone(why: object) -> None:
        text = f"has started offline, and records durable events while it keeps trying to connect: {why}"
        if reasons and type(why) not in reasons:
            # The problem is logged only with its first reason.
            _log.warning("%s is still offline: %s", name, why)
        reasons.add(type(why))
        scope.report(PROBLEM, text)
        decided.set()

    async def run() -> None:
        try:
            for step in steps:
                await _repeat(step, go_on_alone)
        except MeshfoldError as error:
            if reasons:
                raise
            refusals.append(error)
        scope.clear(PROBLEM)
        decided.set()

    scope.spawn("reaching the mesh", run())
    if not await wait_for_event(decided, ALONE_S) and not decided.is_set():
        go_on_alone(f"no response within {ALONE_S:g} s")
    if refusals:
        raise refusals[0]


async def start_within(name: str, steps: Sequence[StartupStep], wait_s: float) -> None:
    """Run the steps in order, and retry for up to `wait_s` while the server is unreachable or unresponsive.

    :param name: the node's name, for messages
    :raises MeshfoldError: the errors of the steps
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + wait_s
    is_logged = False

    def wait_for_server(error: MeshfoldError) -> None:
        nonlocal is_logged
        if not _is_server_offline(error) or loop.time() >= end:
            raise error
        if not is_logged:
            _log.warning("%s waits for its server: %s", name, error)
            is_logged = True

    for step in steps:
        await _repeat(step, wait_for_server)


def _is_server_offline(error: MeshfoldError) -> bool:
    if isinstance(error, TransportTimeout):
        return error.fields.get("subject") == "PING"
    return isinstance(error, TransportClosed) and not error.fields.get("login")


async def _repeat(step: StartupStep, on_error: Callable[[MeshfoldError], None]) -> None:
    for pause_s in RECONNECT.delays():
        try:
            await step()
            return
        except MeshfoldError as error:
            if not _may_pass(error):
                raise
            on_error(error)
        await asyncio.sleep(pause_s)


def _may_pass(error: MeshfoldError) -> bool:
    """Return whether an error may be transient, as opposed to a rejection of the node.

    A wrong clock makes valid certificates, responses and grants look invalid. A captive portal
    responds in place of the server.
    """
    is_wrong_peer = isinstance(error, ConfigError) and error.fields.get("item") in ("tls", "service")
    # The narrow login allows no subscriptions, and a voter replaces it.
    lacks_login = isinstance(error, GrantDenied) and error.fields.get("action") == "subscribe"
    return error.retryable or is_wrong_peer or lacks_login or isinstance(error, FrameRejected | GrantExpired)
