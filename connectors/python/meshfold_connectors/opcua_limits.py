"""Keeps requests within the `OperationLimits` of an OPC UA server (Part 5, 6.3.11)."""

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from asyncua import ua

__all__ = ("RequestSize",)

#: The nodes of one request, if the server allows that many.
REQUEST_MAX: Final = 500


class RequestSize:
    """The number of nodes that one service takes in a request."""

    def __init__(self, nodes: int) -> None:
        self._nodes = nodes

    @classmethod
    async def read(cls, client: Any, limit: Any) -> RequestSize:
        """Return the size for the variable with this limit, which a server need not have."""
        stated: object = None
        with contextlib.suppress(ua.UaStatusCodeError):
            stated = await client.get_node(limit).read_value()
        return cls(min(stated, REQUEST_MAX) if isinstance(stated, int) and stated > 0 else REQUEST_MAX)

    async def send[T, R](
        self, request: Callable[[Sequence[T]], Awaitable[list[R]]], items: Sequence[T]
    ) -> list[R]:
        """Return the result of each item. A rejected request is halved, because not all limits are stated."""
        results: list[R] = []
        while part := items[len(results) : len(results) + self._nodes]:
            try:
                answered = await request(part)
            except ua.UaStatusCodeError:
                if len(part) == 1:
                    raise
                self._nodes = len(part) // 2
                continue
            if len(answered) != len(part):
                raise ConnectionError(f"the server has {len(answered)} results for {len(part)} nodes")
            results += answered
        return results
