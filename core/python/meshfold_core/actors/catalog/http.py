"""Templates that send and answer HTTP requests."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ssl
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias
from urllib.parse import urlsplit

import msgspec

from meshfold_core.actors.actor import Actor
from meshfold_core.actors.catalog.bodies import body_of, fill_url, headers_to_send, read_body, read_headers
from meshfold_core.actors.catalog.certificate import Certificate
from meshfold_core.actors.catalog.entry import Entry, Seconds, Size
from meshfold_core.actors.catalog.http_exchanges import Exchanges, Listening, Method, Response
from meshfold_core.actors.catalog.port_types import port_type
from meshfold_core.actors.effects import Effects, split_url
from meshfold_core.actors.ports import In, Out
from meshfold_core.errors import WiringError
from meshfold_core.extras import require_extra

if TYPE_CHECKING:
    from pathlib import Path

    from meshfold_core.actors.catalog.http_server import Server
    from meshfold_core.actors.tick import Tick

__all__ = ("HttpListen", "HttpReply", "HttpRequest")

Status: TypeAlias = Annotated[int, msgspec.Meta(ge=200, le=599)]
Retries: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=100)]

#: The pause before the first retry, and the longest one, in seconds.
_PAUSE_S: Final = 0.1
_PAUSE_MAX_S: Final = 2.0
#: For how many requests `http_reply` keeps parts of an answer. It is more than a server has connections.
_PARTLY_MAX: Final = 1024


class HttpRequest(Actor):
    """Sends a request for each event on `body`, and emits the response `{status, headers, body, url}`,
    whatever its status. Needs the extra `web`.

    `error` gets the reason if there was no complete response within `timeout`, also after `retries`. A
    response above `bytes_max` is a failure. Redirects are not followed, and no proxy is used. The last object
    on `headers` is put over the parameter.

    If `error` is neither connected nor exposed, the tick fails instead, so `on_failure` applies.
    The same holds for `out` and a status from 300.

    `{name}` in the path or the query of `url` stands for that field of the event, and `{value}` for an event
    that is no object. Values are quoted, so they cannot change the path or add a parameter. With `parallel`
    there is no input `headers`, and `workers=8` in `Network.add` sends eight requests at once.

    GET and HEAD send no body. Other methods send bytes and texts as they are and other values as JSON, with
    the id of the tick as `idempotency-key`. A body that arrives is JSON if its content type says so, or a
    text, or else `{base64}`.
    """

    optional_inputs = ("headers",)
    state_settings = ("parallel",)
    body = In[Any](port_type("body", "value or bytes"))
    headers = In[Any](port_type("headers", "object"))
    out = Out[Any](port_type("out", "object"))
    error = Out[str](port_type("error", "text"))
    runs = "thread"
    taints = ("DET_EXTERNAL_LOOKUP",)

    class Config(msgspec.Struct):
        """The parameters."""

        url: str
        method: Method = "GET"
        headers: dict[str, str] | None = None
        timeout: Seconds = 30.0
        bytes_max: Size = 8 << 20
        retries: Retries = 0
        parallel: bool = False

        def __post_init__(self) -> None:
            split_url(self.url)
            if "{" in urlsplit(self.url).netloc:
                raise ValueError("an event cannot choose the server")
            self.headers = headers_to_send(self.headers or {})

    @dataclass
    class State:
        """The last object on `headers`."""

        headers: dict[str, str] = field(default_factory=dict[str, str])

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        """Ticks that run at once can have no state, so they cannot remember headers."""
        ports = dict(super().ports())
        if self.config.parallel:
            vars(self)["State"] = None
            del ports["headers"]
        return ports

    def check_effects(self) -> None:
        """Refuse to start if the server is not allowed, or the extra is missing."""
        (self.effects or Effects()).check_url(self.config.url)
        require_extra("http_request", "web", "httpx")

    def run(self, tick: Tick[State]) -> None:
        """Keep headers, or send a request."""
        from meshfold_core.actors.catalog.http_client import NO_RESPONSE

        if tick.port == "headers":
            tick.state.headers = headers_to_send(tick[self.headers])
            return tick.done()
        body = None
        url = fill_url(self.config.url, lambda: tick.event(self.body))
        headers = self.config.headers | ({} if self.config.parallel else tick.state.headers)
        if self.config.method not in ("GET", "HEAD"):
            body, content_type = body_of(tick.event(self.body))
            headers = {"content-type": content_type, "idempotency-key": tick.id, **headers}
        wired = self.wiring.connected
        attempt = 0
        while True:
            try:
                response = asyncio.run(self._exchange(url, body, headers))
            except NO_RESPONSE as error:
                if attempt == self.config.retries or tick.stopping:
                    reason = f"{type(error).__name__}: {error}"
                    return tick.done(error=reason) if "error" in wired else tick.fail(reason)
            else:
                if response["status"] >= 300 and "out" not in wired:
                    # Without the body, which may repeat a header with a login.
                    return tick.fail(f"the response has the status {response['status']}")
                return tick.done(out=response)
            time.sleep(min(_PAUSE_S * 2**attempt, _PAUSE_MAX_S))
            attempt += 1

    @functools.cached_property
    def _tls(self) -> ssl.SSLContext:
        return ssl.create_default_context()

    async def _exchange(self, url: str, body: bytes | None, headers: dict[str, str]) -> dict[str, Any]:
        from meshfold_core.actors.catalog.http_client import HttpClient

        config = self.config
        client = HttpClient(self.effects or Effects(), self._tls, config.timeout, config.bytes_max)
        async with contextlib.aclosing(client):
            response, data = await client.request(config.method, url, headers, body)
        received = read_headers(
            (name.decode(), value.decode("latin-1")) for name, value in response.headers.raw
        )
        return {
            "status": response.status_code,
            "headers": received,
            "body": read_body(data, received.get("content-type", ""), strict=False),
            "url": url,
        }


def _exchanges(actor: Actor) -> Exchanges:
    shared: Exchanges = actor.wiring.shared.setdefault("http", Exchanges())
    return shared


class HttpListen(Actor):
    """Listens for HTTP requests, and emits each as `{id, method, path, query, headers, body}`,
    with its id as the key. Needs the extra `web`.

    An `http_reply` of the same network and process answers it. Without credit the client gets the status 503,
    and without an answer in `timeout` 504. Another path gets 404, another method 405, a larger body 413, and
    wrong JSON 400. Bodies are read as in `http_request`. `address` gets `host:port` at each start, which
    tells the free port that 0 stands for.

    With `raw`, a request also has `raw.body`, its bytes in base64, and `raw.query`, the text after the `?`.
    Use them to check the signature of a webhook, or to read all values of a repeated parameter: `query` has
    only the last.

    With `certificate` and `key`, two PEM files within `Effects.secrets`, it speaks HTTPS. They are read again
    when they change. There is no login, and there are at most 256 connections. Put a reverse proxy before it
    on a public network.
    """

    request = Out[Any](port_type("request", "object"))
    address = Out[str](port_type("address", "text"))
    Config = Listening
    _server: Server | None = None

    def check_effects(self) -> None:
        """Refuse to start if the address is not allowed, or the extra is missing."""
        (self.effects or Effects()).check_listen(self.config.listen)
        self._tls_files()
        require_extra("http_listen", "web", "starlette", "uvicorn")

    def _tls_files(self) -> list[Path]:
        paths = (self.config.certificate, self.config.key)
        return [(self.effects or Effects()).check_secret(path) for path in paths if path is not None]

    def start(self, tick: Tick[None]) -> None:
        """Begin to listen."""
        from meshfold_core.actors.catalog.http_server import Server

        address = (self.effects or Effects()).check_listen(self.config.listen)
        sender = tick.sender(self.request)
        try:
            self._server = Server(
                address,
                self.config,
                _exchanges(self),
                lambda request: sender.try_send(request, key=request["id"]),
                Certificate(self._tls_files, tick.problems) if self.config.key else None,
            )
        except (OSError, ValueError) as error:
            raise WiringError(
                f"{self.added_as} cannot listen on {self.config.listen}: {error}",
                fix="use a free port and an address of this machine",
                item=self.added_as,
            ) from None
        tick.emit(self.address, f"{self.config.listen.rpartition(':')[0]}:{self._server.port}")

    def stop(self) -> None:
        """Stop listening."""
        server = self._server
        self._server = None
        if server is not None:
            server.close()


class HttpReply(Actor):
    """Answers a request of `http_listen`, as soon as each connected input has an event for it.

    `request` is matched by its `id`, and the other inputs by their key, which everything made from a
    request inherits. So ticks that fail or overtake each other do not mix up the answers. `type` replaces
    the content type that follows from the body. `sent` is false if the request no longer waits. A second
    answer is a failure.
    """

    optional_inputs = ("body", "status", "headers")
    request = In[Any](port_type("request", "object"))
    body = In[Any](port_type("body", "value or bytes"))
    status = In[int](port_type("status", "int"))
    headers = In[Any](port_type("headers", "object"))
    sent = Out[bool](port_type("sent", "bool"))

    class Config(msgspec.Struct):
        """The parameters."""

        status: Status = 200
        type: str | None = None

        def __post_init__(self) -> None:
            headers_to_send({"content-type": self.type or ""})

    def __init__(self) -> None:
        #: the parts of the answer to each request.
        #: They are no state, because connections do not outlive the process
        self._partly: dict[str, dict[str, Any]] = {}

    def run(self, tick: Tick[None]) -> None:
        """Keep a part of an answer, and send the answer if it is complete."""
        name, part = self._part(tick)
        if name is None:
            return tick.fail(
                f"the event on {tick.port} belongs to no request: give it the id of one as its key"
            )
        parts = self._partly.pop(name, {}) | {tick.port: part}
        if not parts.keys() >= (self.wiring.connected - {"sent"} or {"request"}):
            self._keep(name, parts)
            return tick.done()
        exchanges = _exchanges(self)
        sent = exchanges.answer(name, self._response(parts))
        if sent:
            exchanges.answered.append(name)
        elif name in exchanges.answered:
            return tick.fail(f"the request {name} was already answered")
        return tick.done(sent=sent)

    def _keep(self, name: str, parts: dict[str, Any]) -> None:
        if len(self._partly) >= _PARTLY_MAX:
            waiting = _exchanges(self).waiting
            self._partly = {other: kept for other, kept in self._partly.items() if other in waiting}
        self._partly[name] = parts

    def _part(self, tick: Tick[None]) -> tuple[str | None, Any]:
        """Return the id of the request that an event belongs to, and what it adds to the answer."""
        event = tick.event(tick.port)
        match tick.port:
            case "request":
                return msgspec.convert(event.value, _Named, from_attributes=True).id, None
            case "body":
                return event.key, body_of(event)
            case "status":
                return event.key, msgspec.convert(event.value, Status, strict=False)
            case _:
                return event.key, headers_to_send(event.value)

    def _response(self, parts: Mapping[str, Any]) -> Response:
        body, content_type = parts.get("body", (b"", "text/plain"))
        headers = {"content-type": self.config.type or content_type, **parts.get("headers", {})}
        return Response(parts.get("status", self.config.status), body, headers)


class _Named(msgspec.Struct):
    id: str


http_request = Entry(
    "http_request",
    lambda: HttpRequest,
    "body value or bytes, headers object",
    "out object, error text",
    {"url": "http://api.local:8080/orders", "method": "POST"},
    ("http",),
)
http_listen = Entry(
    "http_listen",
    lambda: HttpListen,
    "",
    "request object, address text",
    {"listen": "127.0.0.1:8080", "path": "/hook", "methods": ["POST"]},
    ("listen",),
)
http_reply = Entry(
    "http_reply",
    lambda: HttpReply,
    "request object, body value or bytes, status int, headers object",
    "sent bool",
    {"status": 202},
)
