"""A client of the HTTP API."""

import contextlib
import json
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import httpx


class ApiClient(httpx.AsyncClient):
    def __init__(self, url: str, token: str = "", verify: Any = False) -> None:
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        super().__init__(base_url=f"{url}/v1/", headers=headers, trust_env=False, timeout=60, verify=verify)

    async def read(self, path: str, status: int = 200, **query: Any) -> Any:
        """GET a path, check the status, and return the JSON."""
        return _checked(await self.get(path, params=query), status)

    async def submit(self, path: str, status: int = 200, method: str = "POST", **body: Any) -> Any:
        """Send a JSON body, check the status, and return the JSON."""
        return _checked(await self.request(method, path, json=body), status)

    @contextlib.asynccontextmanager
    async def follow(
        self, route: str, cursor: str = "", **query: str
    ) -> AsyncGenerator[AsyncIterator[dict[str, Any]]]:
        """Yield the data of the server-sent events, each with its `id`."""
        headers = {"Last-Event-ID": cursor}
        async with self.stream("GET", f"routes/{route}/follow", params=query, headers=headers) as response:
            assert response.status_code == 200, await response.aread()
            async with contextlib.aclosing(_messages(response)) as messages:
                yield messages


def _checked(response: httpx.Response, status: int) -> Any:
    assert response.status_code == status, response.text
    assert (status != 200) == (response.headers["content-type"] == "application/problem+json")
    return response.json()


async def _messages(response: httpx.Response) -> AsyncGenerator[dict[str, Any]]:
    cursor = ""
    async for line in response.aiter_lines():
        field, _, text = line.partition(": ")
        if field == "id":
            cursor = text
        elif field == "data":
            yield json.loads(text) | {"id": cursor}


def values_of(message: dict[str, Any]) -> list[Any]:
    return [event["value"] for event in message["events"]]
