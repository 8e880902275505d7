"""How a connection reaches its server: timeouts, backoff, the address, and the optional HTTP proxy."""

import asyncio
import base64
import ipaddress
import socket
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Final
from urllib.parse import ParseResult, unquote, urlparse

from meshfold_core.concurrency.tasks import Backoff, Subtasks
from meshfold_core.errors import ConfigError

__all__ = (
    "RECONNECT",
    "STEADY_S",
    "WEBSOCKET_SCHEMES",
    "Dialing",
    "ask_proxy",
    "check_proxy",
    "open_streams",
)

WEBSOCKET_SCHEMES: Final = ("ws", "wss")
#: Seconds before the next address of a host name is tried,
#: without waiting for the last one to fail (RFC 8305).
NEXT_ADDRESS_S: Final = 0.25
#: The backoff between attempts to connect to a NATS server. A delay stays below half of the outage so far,
#: plus `first_s`, so a restart of the server is noticed quickly.
RECONNECT: Final = Backoff(0.1, 5.0, factor=1.2)
#: The backoff begins again once a connection has lasted this many seconds.
STEADY_S: Final = 5.0

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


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


async def open_streams(host: str, port: int | None, limit_bytes: int) -> Streams:
    """Connect to the first address of a host that responds.

    asyncio does this with `happy_eyeballs_delay`, but uvloop lacks that option.

    :raises OSError: the error of the last address, if all fail
    """
    if _is_address(host):
        return await asyncio.open_connection(host, port, limit=limit_bytes)
    resolved = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    # Alternate between IPv6 and IPv4, in case one of them does not work at all.
    families: dict[int, list[tuple[str, int]]] = {}
    for family, *_, address in resolved:
        families.setdefault(family, []).append((str(address[0]), int(address[1])))
    waiting = [address for turn in zip_longest(*families.values()) for address in turn if address]
    opened: list[Streams] = []
    errors: list[OSError] = [ConnectionError(f"{host} has no address")]

    async def attempt(address: tuple[str, int]) -> None:
        try:
            opened.append(await asyncio.open_connection(*address, limit=limit_bytes))
        except OSError as error:
            errors.append(error)

    try:
        async with Subtasks() as subtasks:
            running: set[asyncio.Task[None]] = set()
            while not opened and (waiting or running):
                if waiting:
                    running.add(subtasks.start(attempt(waiting.pop(0))))
                done, running = await asyncio.wait(
                    running, timeout=NEXT_ADDRESS_S if waiting else None, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    task.result()
        if not opened:
            raise errors[-1]
        return opened.pop(0)
    finally:
        for _, writer in opened:
            writer.transport.abort()


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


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
    except asyncio.IncompleteReadError, asyncio.LimitOverrunError:
        raise ConnectionError("the proxy gives no HTTP answer") from None
    status = answer.partition(b"\r\n")[0].partition(b" ")[2].decode("ascii", "replace")
    if not status.startswith("2"):
        raise ConnectionError(f"the proxy answers {status[:80]!r}")
