"""`meshfold ui` and `meshfold up --ui`: the web console."""

import asyncio
import contextlib
import os
import signal
import socket
import sys
import threading
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Annotated, Final

import typer

from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.support import say
from meshfold_ops.console.listener import listen_on

if TYPE_CHECKING:
    from meshfold_mesh.member.context import Context
    from meshfold_mesh.node import Node

__all__ = ("ANY_PORT", "console_of", "ui")

ANY_PORT: Final = "127.0.0.1:0"


@on_mesh
def ui(
    call: Invocation,
    listen: Annotated[
        str, typer.Option(description="loopback address to listen on; port 0 selects a free port")
    ] = ANY_PORT,
    browser: Annotated[
        bool, typer.Option(description="open the link in a browser, when run from a desktop terminal")
    ] = True,
) -> None:
    """Serve the web console until Ctrl-C.

    The command prints a one-time login link. The console shows only what your grants allow.

    Example: meshfold ui --listen 127.0.0.1:7400
    """

    async def operation(node: Node) -> None:
        from meshfold_ops.console.server import serve

        stop = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        async with serve(node, listener, _next_link) as url:
            call.emit({"url": url}, lambda _: [f"console: {url}", "The link works once. Ctrl-C stops."])
            async with _opened(url, wanted=browser and not call.as_json):
                await stop.wait()

    with listen_on(listen) as listener:
        call.run(operation)


@contextlib.asynccontextmanager
async def console_of(listener: socket.socket, context: Context) -> AsyncGenerator[None]:
    """Serve the console of a mesh on this machine, with the grants of its operator."""
    from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
    from meshfold_mesh.node import Node
    from meshfold_ops.console.server import serve

    async with Node(OPERATOR, context, quiet=True) as node, serve(node, listener, _next_link) as url:
        say(f"console: {url}")
        async with _opened(url, wanted=True):
            yield


def _next_link(url: str) -> None:
    say(f"next link: {url}")


@contextlib.asynccontextmanager
async def _opened(url: str, *, wanted: bool) -> AsyncGenerator[None]:
    """Open the link in a browser through a private redirect file.

    Passing the link directly would expose it to other users on the browser's command line.
    """
    desktop = sys.platform == "darwin" or os.environ.keys() & {"DISPLAY", "WAYLAND_DISPLAY"}
    if not (wanted and desktop and sys.stderr.isatty()):
        yield
        return
    import tempfile
    import webbrowser

    with tempfile.NamedTemporaryFile("w", prefix="meshfold-", suffix=".html") as page:
        page.write(f'<meta http-equiv="refresh" content="0;url={url}">')
        page.flush()
        threading.Thread(target=webbrowser.open, args=(f"file://{page.name}",), daemon=True).start()
        yield
