"""The `browser` family: web page capture, built on Playwright and Chromium.

All of the browser's traffic goes through a local SOCKS proxy, which enforces `Effects.http`.
"""

import contextlib
import os
import shutil
import socket
from collections.abc import Mapping
from typing import Any, ClassVar, Final, Literal

from playwright.sync_api import sync_playwright

from meshfold_actors.actor import Actor
from meshfold_actors.effects import Effects
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_library.parameters import Pixels, Seconds, Settings, effects_of
from meshfold_library.relay import Relay

__all__ = ("Page",)

#: SOCKS 5 replies: no authentication is required, and the connection is established.
_NO_LOGIN: Final = b"\x05\x00"
_CONNECTED: Final = b"\x05\x00\x00\x01" + bytes(6)
_CONNECT_BY_NAME: Final = b"\x05\x01\x00\x03"
#: WebRTC and QUIC would send past the proxy, and names would be looked up without it.
_ARGUMENTS: Final = (
    "--disable-quic",
    "--force-webrtc-ip-handling-policy=disable_non_proxied_udp",
    "--webrtc-ip-handling-policy=disable_non_proxied_udp",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--proxy-bypass-list=<-loopback>",
)


class _Proxy(Relay):
    """A SOCKS proxy that reaches the servers of `Effects.http`."""

    def __init__(self, effects: Effects, timeout_s: float) -> None:
        self._effects = effects
        super().__init__(timeout_s)

    def destination(self, client: socket.socket) -> tuple[str, int]:
        _read(client, _read(client, 2)[1])
        client.sendall(_NO_LOGIN)
        if _read(client, 4) != _CONNECT_BY_NAME:
            raise OSError("not a request to connect")
        host = _read(client, _read(client, 1)[0]).decode()
        port = int.from_bytes(_read(client, 2))
        try:
            allowed = self._effects.check_url(
                f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"
            )
        except MeshfoldError as error:
            raise OSError(error.what) from None
        client.sendall(_CONNECTED)
        return allowed


def _read(client: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        chunk = client.recv(size - len(data))
        if not chunk:
            raise OSError("the request is cut off")
        data += chunk
    return data


class Page(Actor):
    """Loads each `url` in Chromium, and emits the page's visible text or a screenshot.

    Set `returns="picture"` to get a PNG screenshot. The template waits until the page has loaded. If
    `selector` is set, it also waits for that CSS selector and captures only the matching element. An HTTP
    status of 400 or above is a failure. Each page starts without cookies.

    The page can reach only the servers in `Effects.http`, including through redirects, frames, scripts and
    WebSockets. `program` must be listed in `Effects.programs`. If the node runs as root, Chromium runs
    without its sandbox.
    """

    url = In(str)
    out = Out[Any](str)
    runs = "thread"
    taints = ("DET_EXTERNAL_LOOKUP",)
    needs = ("http", "programs")
    example: ClassVar[dict[str, Any]] = {"returns": "picture"}

    class Config(Settings, frozen=True):
        """The parameters."""

        returns: Literal["text", "picture"] = "text"
        selector: str | None = None
        width: Pixels = 1280
        height: Pixels = 720
        timeout: Seconds = 30.0
        program: str = "chromium"

    def __init__(self) -> None:
        self._stack = contextlib.ExitStack()

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        return {"url": self.url, "out": Out(bytes) if self.config.returns == "picture" else self.out}

    def check_effects(self) -> None:
        """Reject to start if the browser is not allowed."""
        effects_of(self).check_program(self.config.program)

    def start(self, tick: Tick[None]) -> None:
        """Start the proxy and the browser."""
        self._proxy = self._stack.enter_context(
            contextlib.closing(_Proxy(effects_of(self), self.config.timeout))
        )
        self._chromium = self._stack.enter_context(sync_playwright()).chromium
        self._launch()
        self._stack.callback(lambda: self._browser.close())

    def _launch(self) -> None:
        program = shutil.which(self.config.program)
        if program is None:
            raise WiringError(
                f"{self.config.program} was not found", fix="install Chromium", item=self.added_as
            )
        self._browser = self._chromium.launch(
            executable_path=program,
            args=[*_ARGUMENTS, f"--proxy-server=socks5://127.0.0.1:{self._proxy.port}"],
            chromium_sandbox=os.geteuid() != 0,
            env={name: os.environ[name] for name in ("HOME", "PATH", "LANG", "TZ") if name in os.environ},
        )

    def stop(self) -> None:
        """Stop the browser and the proxy."""
        self._stack.close()

    def run(self, tick: Tick[None]) -> None:
        """Load a page."""
        config = self.config
        url = tick[self.url]
        effects_of(self).check_url(url)
        if not self._browser.is_connected():
            self._launch()
        size: Any = {"width": config.width, "height": config.height}
        with contextlib.closing(self._browser.new_context(viewport=size, accept_downloads=False)) as context:
            context.set_default_timeout(config.timeout * 1000)
            page = context.new_page()
            response = page.goto(url)
            if response is not None and response.status >= 400:
                return tick.fail(f"the page has the status {response.status}")
            element = page.locator(f"css={config.selector or 'body'}").first
            if config.returns == "text":
                return tick.done(out=element.inner_text())
            return tick.done(out=element.screenshot() if config.selector else page.screenshot())
