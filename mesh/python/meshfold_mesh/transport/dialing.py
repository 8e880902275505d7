"""The timeouts and the optional HTTP proxy with which a connection reaches its server."""

from __future__ import annotations

import asyncio
import base64
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import ParseResult, unquote, urlparse

from meshfold_core.errors import ConfigError

__all__ = ("WEBSOCKET_SCHEMES", "Dialing", "ask_proxy", "check_proxy")

WEBSOCKET_SCHEMES: Final = ("ws", "wss")


@dataclass(frozen=True, slots=True)
class Dialing:
    """The options for establishing a connection."""

    #: seconds for each step of connecting, and between two pings
    step_s: int
    ping_s: int
    #: whether the client reconnects by itself
    reconnects: bool = True
    #: the URL of an HTTP proxy
    proxy: str | None = field(default=None, repr=False)


def check_proxy(url: str, item: str) -> str:
    """Validate and return the URL of an HTTP proxy.

    :raises ConfigError: if it is invalid. The message does not include the URL, which may contain a password
    """
    try:
        parts = urlparse(url)
        is_valid = parts.scheme == "http" and parts.hostname and parts.port
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ConfigError(f"{item} is not the URL of a proxy", fix="write http://host:port", item=item)
    return url


async def ask_proxy(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, proxy: ParseResult, server: ParseResult
) -> None:
    """Have an HTTP proxy connect the streams to a server (RFC 9110, section 9.3.6).

    :raises ConnectionError: if the proxy rejects the request
    """
    lines = [f"CONNECT {server.netloc} HTTP/1.1", f"Host: {server.netloc}"]
    if proxy.username is not None:
        login = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
        lines.append(f"Proxy-Authorization: Basic {base64.b64encode(login.encode()).decode()}")
    writer.write("\r\n".join([*lines, "", ""]).encode())
    try:
        answer = await reader.readuntil(b"\r\n\r\n")
    except (asyncio.IncompleteReadError, asyncio.LimitOverrunError):
        raise ConnectionError("the proxy gives no HTTP answer") from None
    status = answer.partition(b"\r\n")[0].partition(b" ")[2].decode("ascii", "replace")
    if not status.startswith("2"):
        raise ConnectionError(f"the proxy answers {status[:80]!r}")
