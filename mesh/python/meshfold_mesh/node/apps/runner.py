"""Loads the app that a node runs: a built-in app, or a user-defined `async def app(node, stop)`."""

import asyncio
import contextlib
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Final

from meshfold_core.concurrency.tasks import first_of, wait_for_event
from meshfold_core.errors import ConfigError, MeshfoldError
from meshfold_core.model.address import Address
from meshfold_mesh.base.user_modules import import_user_module
from meshfold_mesh.node import Node
from meshfold_mesh.node.apps.host_sampler import Sampler, routes_of
from meshfold_mesh.node.run_node import run_node
from meshfold_mesh.protocol.declarations import DECLARATION_FIND, FindDeclaration
from meshfold_mesh.protocol.site_names import LINK_PREFIX

__all__ = ("App", "load_app", "run_node")

READY_S: Final = 20.0
CATALOG_S: Final = 1.0
#: Number of events per route that are retained, so that `why` can find their causes.
HISTORY: Final = 1024

#: An app runs until `stop` is set. If it returns earlier, the node keeps running.
App = Callable[[Node, asyncio.Event], Awaitable[None]]


async def sampler(node: Node, stop: asyncio.Event) -> None:
    """Publish measurements of this host on `NAME/host/...` at 20 Hz."""
    routes = routes_of(node.name, "sealed")
    for r in routes.values():
        node.bridge.graph.flow.retain(r, history=HISTORY)
        await node.bridge.share(r).ready(READY_S)
    await Sampler(node.bridge.graph, routes).run(stop)


def reader(routes: list[str]) -> App:
    """Return an app that reads these routes as soon as they are declared."""
    wanted = {Address.parse(text).text: text for text in routes}

    async def run(node: Node, stop: asyncio.Event) -> None:
        missing = dict(wanted)
        while missing and not stop.is_set():
            for address in list(missing):
                # A route that cannot be read must not delay the others.
                with contextlib.suppress(MeshfoldError):
                    lookup = await node.admin.query(DECLARATION_FIND, FindDeclaration(address))
                    if lookup.declared is not None:
                        r = lookup.declared.route()
                        node.bridge.graph.flow.retain(r, history=HISTORY)
                        await node.bridge.read(r, since="last" if r.has_history else None).ready(READY_S)
                        del missing[address]
            await wait_for_event(stop, CATALOG_S)

    return run


async def _without_app(node: Node, stop: asyncio.Event) -> None:
    """Wait for `stop`. A node whose name starts with `link-` runs the links in the meantime."""
    if node.name.startswith(LINK_PREFIX):
        await first_of(node.admin.run_links(), stop.wait())
    await stop.wait()


def load_app(name: str | None, read: list[str]) -> App:
    """Return an app by name: `sampler`, `reader` or `package.module:function`.

    The module must be installed, or else be in the working directory.

    :raises ConfigError: if there is no such app, or it is not an `async def app(node, stop)`
    """
    if name is None or name == "reader":
        return reader(read) if read else _without_app
    if name == "sampler":
        return sampler
    module, _, attribute = name.partition(":")
    try:
        app: Any = getattr(import_user_module(module, "app"), attribute)
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(
            f"no app {name!r}: {error}",
            fix="use gateway, api, sampler, reader or package.module:function",
            item="app",
        ) from None
    if not inspect.iscoroutinefunction(app):
        raise ConfigError(f"{name} is not an `async def app(node, stop)`", item="app")
    return app  # type: ignore[no-any-return]
