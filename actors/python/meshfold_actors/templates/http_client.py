"""The HTTP client of templates: httpx, limited to the allowed servers. Needs the extra `web`."""

import asyncio
import contextlib
import ssl
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote, urlsplit

import httpx

from meshfold_actors.effects import Effects
from meshfold_core.http_parsing import make_h11_linear

__all__ = ("NO_RESPONSE", "HttpClient")

#: The errors after which a request has no complete response.
NO_RESPONSE: Final = (httpx.TransportError, OSError)


class HttpClient:
    """Sends requests from one event loop. It follows no redirect, uses no proxy, and keeps no cookies.

    :param timeout_s: the time for a whole request, until the last byte of its response
    :param bytes_max: the size of the body of a response
    """

    def __init__(self, effects: Effects, tls: ssl.SSLContext, timeout_s: float, bytes_max: int) -> None:
        make_h11_linear()
        self._effects = effects
        self._timeout_s = timeout_s
        self._bytes_max = bytes_max
        # Unlike `httpx.AsyncClient`, a transport does not log URLs, which can contain keys.
        self._transport = httpx.AsyncHTTPTransport(verify=tls, trust_env=False)

    async def request(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None
    ) -> tuple[httpx.Response, bytes]:
        """Return the response, whatever its status, and its body as it was received.

        :raises EffectDenied: if the server is not allowed
        :raises httpx.TransportError: if the connection fails, or the response is not valid
        :raises TimeoutError: if the response is not complete in time
        :raises ValueError: if the body is too large
        """
        host, port = self._effects.check_url(url)
        parts = urlsplit(url)
        target = quote((parts.path or "/") + (parts.query and f"?{parts.query}"), safe="%/?:@!$&'()*+,;=[]")
        request = httpx.Request(
            method,
            # From the parts that were checked, because two parsers can find different hosts in one URL.
            httpx.URL(scheme=parts.scheme, host=host, port=port, raw_path=target.encode()),
            # Bodies are not decompressed: they could be far larger than `bytes_max`.
            headers=httpx.Headers({"accept-encoding": "identity", **headers}, encoding="latin-1"),
            content=body,
        )
        try:
            # The timeouts of httpx are for each read, so a server that sends byte by byte never reaches them.
            async with asyncio.timeout(self._timeout_s):
                async with contextlib.aclosing(
                    await self._transport.handle_async_request(request)
                ) as response:
                    return response, await self._read(response)
        except TimeoutError:
            raise TimeoutError(f"no response within {self._timeout_s} s") from None

    async def _read(self, response: httpx.Response) -> bytes:
        data = bytearray()
        async for chunk in response.aiter_raw():
            data += chunk
            if len(data) > self._bytes_max:
                raise ValueError(f"the response has more than {self._bytes_max} bytes; raise bytes_max")
        return bytes(data)

    async def aclose(self) -> None:
        """Close the connections."""
        await self._transport.aclose()
