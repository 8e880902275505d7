"""`WebSocket`: nats-py's WebSocket transport, with a proxy and a limit for frames. It needs aiohttp."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, Final

import aiohttp
from nats.aio.transport import WebSocketTransport

from meshfold_core.ports.transport import Message
from meshfold_mesh.transport.reader import MessageReader

__all__ = ("WebSocket",)

#: The largest frame that is accepted. A server joins what waits for a client into one.
FRAME_BYTES_MAX: Final = 16 * 1024 * 1024


class _Session:
    """Stands in for the session of nats-py, which names no proxy and accepts frames of any size."""

    def __init__(self, session: aiohttp.ClientSession, proxy: str | None) -> None:
        self._connect = partial(session.ws_connect, proxy=proxy, max_msg_size=FRAME_BYTES_MAX)
        self.close = session.close

    async def ws_connect(self, url: str, **options: Any) -> Any:
        with _as_connection_error():
            async with asyncio.timeout(options["timeout"]):
                return await self._connect(url, ssl=options.get("ssl", True))


class _Commands(asyncio.Protocol):
    """Collects the commands that are not messages."""

    def __init__(self) -> None:
        self.data = bytearray()

    def data_received(self, data: bytes) -> None:
        self.data += data


@contextlib.contextmanager
def _as_connection_error() -> Generator[None]:
    try:
        yield
    except aiohttp.ClientConnectorCertificateError as error:
        raise error.certificate_error from None
    except aiohttp.ClientResponseError as error:
        # Its text would have the URL of the proxy, with the password.
        who = "proxy" if isinstance(error, aiohttp.ClientHttpProxyError) else "server"
        raise ConnectionError(f"the {who} answers {error.status} to the request for a WebSocket") from None
    except aiohttp.ClientError as error:
        raise ConnectionError(str(error)) from None


class WebSocket(WebSocketTransport):
    """One WebSocket. After `read_messages`, nats-py gets only the other commands."""

    def __init__(self, proxy: str | None) -> None:
        super().__init__()
        self._session = self._client
        self._client = _Session(self._session, proxy)  # type: ignore[assignment]  # it has the methods that nats-py calls
        self._commands = _Commands()
        self._reader: MessageReader | None = None
        self._broken = False

    def read_messages(
        self, deliver: Callable[[bytes, Message], None], malformed: Callable[[str], None]
    ) -> None:
        """Pass the messages to `deliver` from now on. See `MessageReader`."""
        self._reader = MessageReader(self._commands, deliver, malformed, self._break)

    def _break(self) -> None:
        self._broken = True

    async def read(self, buffer_size: int) -> bytes:
        """Return the commands of the next frame."""
        data: bytes = await super().read(buffer_size)
        if self._reader is None:
            return data
        self._reader.feed(data)
        if self._broken:
            raise ConnectionError("the server breaks the protocol")
        commands = bytes(self._commands.data)
        self._commands.data.clear()
        return commands

    def close(self) -> None:
        """Do nothing. nats-py would wait for the server's answer, and `wait_closed` follows."""

    async def wait_closed(self) -> None:
        """Close at once. Bytes that were not sent are lost."""
        await self._session.close()
        if self._ws is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0):
                    await self._ws.close()
