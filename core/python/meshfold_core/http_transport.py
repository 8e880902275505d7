"""The HTTP transport of templates and connectors, built on httpx. Import it only where that is installed."""

import asyncio
import contextlib
import ssl
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote, urlsplit

import httpx

from meshfold_core.http_parsing import make_h11_linear

__all__ = ("NO_RESPONSE", "BodyTooLarge", "HttpTransport")

#: The errors after which a request has no complete response.
NO_RESPONSE: Final = (httpx.TransportError, OSError)


class BodyTooLarge(ValueError):
    """The body of a response exceeds the limit of its transport."""


class HttpTransport:
    """Sends requests from one event loop. It follows no redirect, uses no proxy, and keeps no cookies.

    :param tls: None if no URL has `https://`
    :param timeout_s: the time for a whole request, until the last byte of its response
    :param bytes_max: the size of the body of a response, as it is received
    """

    def __init__(self, tls: ssl.SSLContext | None, timeout_s: float | None, bytes_max: int) -> None:
        make_h11_linear()
        self._timeout_s = timeout_s
        self._bytes_max = bytes_max
        # Unlike `httpx.AsyncClient`, a transport does not log URLs, which can contain keys.
        verify = tls or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._transport = httpx.AsyncHTTPTransport(verify=verify, trust_env=False)

    @staticmethod
    def request(
        method: str, url: str, server: tuple[str, int], headers: Mapping[str, str], body: bytes | None
    ) -> httpx.Request:
        """Return a request to the host and port that the caller has checked.

        They are not taken from the URL again, because two parsers can find different hosts in one URL.
        """
        parts = urlsplit(url)
        target = quote((parts.path or "/") + (parts.query and f"?{parts.query}"), safe="%/?:@!$&'()*+,;=[]")
        merged = httpx.Headers({"accept-encoding": "identity"}, encoding="latin-1")
        merged.update(httpx.Headers(headers, encoding="latin-1"))
        address = httpx.URL(scheme=parts.scheme, host=server[0], port=server[1], raw_path=target.encode())
        return httpx.Request(method, address, headers=merged, content=body)

    async def send(self, request: httpx.Request) -> tuple[httpx.Response, bytes]:
        """Return the response, whatever its status, and its body, which is not decompressed.

        :raises httpx.TransportError: if the connection fails, or the response is not valid
        :raises TimeoutError: if the response is not complete in time
        :raises BodyTooLarge: if the body exceeds `bytes_max`
        """
        try:
            # The timeouts of httpx are for each read, so a server that sends byte by byte never reaches them.
            async with asyncio.timeout(self._timeout_s):
                async with contextlib.aclosing(
                    await self._transport.handle_async_request(request)
                ) as response:
                    response.request = request
                    return response, await self._read(response)
        except TimeoutError:
            raise TimeoutError(f"no response within {self._timeout_s} s") from None

    async def _read(self, response: httpx.Response) -> bytes:
        data = bytearray()
        async for chunk in response.aiter_raw():
            data += chunk
            if len(data) > self._bytes_max:
                raise BodyTooLarge(f"the response has more than {self._bytes_max} bytes; raise bytes_max")
        return bytes(data)

    async def aclose(self) -> None:
        """Close the connections."""
        await self._transport.aclose()
