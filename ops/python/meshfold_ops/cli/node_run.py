"""`meshfold node run`: join the mesh if needed, then run the node until a signal stops it."""

import asyncio
import contextlib
import dataclasses
import os
import signal
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.errors import ConfigError, MeshfoldError, WiringError
from meshfold_core.model.address import escape_token
from meshfold_mesh.base.files import read_named_text
from meshfold_mesh.base.folders import FolderLock, state_folder
from meshfold_mesh.base.shutdown import CLOSING_S
from meshfold_mesh.member.config import NodeSettings, configured_login, configured_tls, load_settings
from meshfold_mesh.member.config.find_mesh import find_mesh
from meshfold_mesh.member.config.settings import GATEWAY_SUFFIXES
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import MemberFolder
from meshfold_mesh.node import Node
from meshfold_mesh.node.apps.app_version import find_app_version
from meshfold_mesh.node.apps.runner import App, load_app, run_node
from meshfold_mesh.protocol.report import Report
from meshfold_ops.cli.api_app import api_app
from meshfold_ops.cli.support import configure_logs, say
from meshfold_ops.deploy.watchdog import notify_systemd, send_keepalives
from meshfold_security import Identity
from meshfold_security.join import TOKEN_TEXT_MAX

if TYPE_CHECKING:
    from meshfold_connectors.gateway.lifecycle import GatewayLifecycle

__all__ = ("find_node_folder", "run_in_foreground")


def run_in_foreground(
    config: Path | None,
    options: dict[str, Any],
    wait_s: float,
    *,
    announces: bool = True,
    as_json: bool = False,
) -> None:
    """Run a node until SIGTERM, SIGINT or SIGHUP.

    :param wait_s: seconds to wait for the server, as `wait` of `Node.open`, also while it joins
    :param announces: whether commands on this machine find the mesh through this process
    :param as_json: whether the app `api` prints its URL as JSON
    :raises ConfigError: for invalid settings, an unusable folder or an invalid token
    :raises MeshfoldError: if the node cannot join or start
    """
    settings = load_settings(config, options=options)
    configure_logs(settings.log_level, settings.log_format)
    if settings.state_dir is None:
        raise ConfigError("a node needs a state directory", fix="set one with --state-dir", item="state_dir")
    gateway = _gateway_of(settings.app, config, options)
    if settings.app == "api":
        app = api_app(settings, as_json=as_json)
    else:
        app = _with_traceback(load_app(settings.app, settings.read) if gateway is None else gateway.run)
    # Read the version now, because the app may be upgraded on disk while this process waits for the mesh.
    options = options | {"app_version": settings.app_version or find_app_version(settings.app or "")}
    # Process 1 of a container ignores signals without a handler.
    # This one makes it stoppable while it joins and connects.
    while True:
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        asyncio.run(
            _run(config, options, settings, state_folder(Path(settings.state_dir)), app, wait_s, announces)
        )
        if gateway is None or not gateway.pop_restart_request():
            return


def _gateway_of(app: str | None, config: Path | None, options: dict[str, Any]) -> GatewayLifecycle | None:
    """Return the gateway, if the app is `gateway` or a file."""
    if app is None or not (app == "gateway" or app.endswith(GATEWAY_SUFFIXES)):
        return None
    from meshfold_connectors.gateway.assigned import AssignedGateway
    from meshfold_ops.cli.gateways import announce, environment_of, open_gateway, require_protected

    environment = environment_of(config, None, {})
    if app != "gateway":
        return open_gateway(Path(app), environment, lambda: find_node_folder(None, config, options))
    settings_file = config or os.environ.get("MESHFOLD_CONFIG")
    state = load_settings(config, options=options).state_dir
    require_protected(environment, {"the settings": settings_file, "the state directory": state})
    gateway = AssignedGateway(
        environment, Path(settings_file).absolute().parent if settings_file else Path.cwd()
    )
    announce(gateway)
    return gateway


def _with_traceback(app: App) -> App:
    """Wrap the app so that its `OSError` prints a traceback, instead of one line like an error of the
    command.
    """

    async def run(node: Node, stop: asyncio.Event) -> None:
        try:
            await app(node, stop)
        except MeshfoldError:
            raise
        except OSError as error:
            raise RuntimeError(f"the app failed: {error}") from error

    return run


async def _run(
    config: Path | None,
    options: dict[str, Any],
    settings: NodeSettings,
    folder: Path,
    app: Any,
    wait_s: float,
    announces: bool,
) -> None:
    """Serve the health pages, join if the folder has no identity, and run the node."""
    node: Node | None = None
    started = asyncio.Event()

    async def reports(sections: tuple[str, ...]) -> dict[str, Report | None]:
        if node is None:
            return {}
        try:
            return {node.name: await node.diagnostics.report(*sections)}
        except WiringError:
            # It is not connected.
            return {node.name: None}

    async def ready(running: Node) -> None:
        if announces:
            announced.save()
        say(f"{running.name} runs in mesh {announced.mesh} as {running.id}")
        notify_systemd(f"STATUS=started as {running.name} in mesh {announced.mesh}")
        started.set()

    async with Subtasks() as subtasks, contextlib.AsyncExitStack() as stack:
        subtasks.start(send_keepalives())
        server = None
        if settings.health_listen is not None:
            from meshfold_mesh.telemetry.health_pages import serve_health

            server = serve_health(settings.health_listen, reports, started.is_set)
            stack.push_async_callback(asyncio.to_thread, server.close)
            say(f"health on http://{server.address}/readyz?verbose")
        # The boot of a host must not wait for the mesh, which may need other hosts.
        notify_systemd("READY=1\nSTATUS=connecting to the mesh")
        if not (folder / "context.json").exists() and not MemberFolder.exists(folder):
            await _join(settings, folder, wait_s)
        context, settings = find_mesh(None, config, options)
        name = _name_of(context, settings)
        stack.enter_context(FolderLock(_folder_of(context, name), f"process that runs {name}"))
        node = await asyncio.to_thread(Node, name, context, wait_s=wait_s)
        if server is not None:
            server.report_to(node.bridge.graph.problems)
        announced = dataclasses.replace(context, pid=os.getpid(), created_ns=time.time_ns())
        if announces:
            stack.callback(announced.unlink)
        # The unit's `TimeoutStopSec` allows for the default, but the setting may be higher.
        extension = f"EXTEND_TIMEOUT_USEC={round((context.shutdown_timeout_s + CLOSING_S) * 1e6)}"
        await run_node(node, app, on_ready=ready, on_signal=lambda: notify_systemd(extension))


def find_node_folder(context: str | Path | None, config: Path | None, options: dict[str, Any]) -> Path:
    """Return the state directory of the node that the arguments select.
    Raises the same errors as `find_mesh`.
    """
    mesh_context, settings = find_mesh(context, config, options)
    return _folder_of(mesh_context, _name_of(mesh_context, settings))


def _name_of(context: Context, settings: NodeSettings) -> str:
    return settings.name or context.member or Identity.parse(context.voters[0]).name


def _folder_of(context: Context, name: str) -> Path:
    """Return the folder of a node's own files. Several nodes can run from the folder of an authority."""
    return context.state_dir if context.member else context.state_dir / "nodes" / escape_token(name)


def _token(settings: NodeSettings) -> str:
    if settings.join_token_file is None:
        return os.environ.get("MESHFOLD_JOIN_TOKEN", "")
    return read_named_text(Path(settings.join_token_file), TOKEN_TEXT_MAX + 2, "join_token_file")


async def _join(settings: NodeSettings, folder: Path, wait_s: float) -> None:
    from meshfold_mesh.member.enrolment.join_client import join

    text = _token(settings)
    if not text:
        raise ConfigError(
            f"no node has joined a mesh in {folder}",
            fix="set MESHFOLD_JOIN_TOKEN or pass --token-file; `meshfold node invite` creates tokens",
            item="state_dir",
        )
    login = configured_login(settings)
    tls = configured_tls(settings)
    await join(text, folder, login=login, url=settings.nats, tls=tls, wait_s=wait_s)
