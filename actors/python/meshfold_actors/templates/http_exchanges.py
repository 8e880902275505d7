"""The state shared by `http_listen`, its server and `http_reply`. This module requires no extra."""

from collections import deque
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

import msgspec

from meshfold_actors.effects import split_address
from meshfold_actors.templates.entry import Seconds, Size

__all__ = ("Exchanges", "Listening", "Method", "Response")

Method: TypeAlias = Literal["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"]

#: The number of completed requests that are remembered, to distinguish a duplicate response from a late one.
_ANSWERED_MAX: Final = 4096


class Listening(msgspec.Struct):
    """The parameters of `http_listen`."""

    listen: str = "127.0.0.1:0"
    path: str | None = None
    methods: list[Method] | None = None
    bytes_max: Size = 1 << 20
    timeout: Seconds = 30.0
    raw: bool = False
    certificate: str | None = None
    key: str | None = None

    def __post_init__(self) -> None:
        if bool(self.certificate) != bool(self.key):
            raise ValueError("TLS needs both certificate and key")
        split_address(self.listen)


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response."""

    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict[str, str])


class Exchanges:
    """The requests of a network that are waiting for a response.

    The caller that removes a request decides its response.
    """

    def __init__(self) -> None:
        self.waiting: dict[str, Future[Response]] = {}
        self.answered: deque[str] = deque(maxlen=_ANSWERED_MAX)

    def answer(self, request: str, response: Response) -> bool:
        """Pass a response to the connection of a request. Return whether it still waited."""
        future = self.waiting.pop(request, None)
        if future is not None:
            future.set_result(response)
        return future is not None
