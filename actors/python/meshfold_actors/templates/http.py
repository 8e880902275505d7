"""Templates that send and serve HTTP requests."""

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

from meshfold_actors.actor import Actor
from meshfold_actors.effects import Effects, split_url
from meshfold_actors.ports import In, Out
from meshfold_actors.templates.bodies import body_of, fill_url, headers_to_send, read_body, read_headers
from meshfold_actors.templates.certificate import Certificate
from meshfold_actors.templates.entry import Entry, Seconds, Size
from meshfold_actors.templates.http_exchanges import Exchanges, Listening, Method, Response
from meshfold_actors.templates.port_types import port_type
from meshfold_core.errors import WiringError
from meshfold_core.extras import require_extra

if TYPE_CHECKING:
    from pathlib import Path

    from meshfold_actors.templates.http_server import Server
    from meshfold_actors.tick import Tick

__all__ = ("HttpListen", "HttpReply", "HttpRequest")

Status: TypeAlias = Annotated[int, msgspec.Meta(ge=200, le=599)]
Retries: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=100)]

#: The initial and the maximum backoff between retries, in seconds.
_PAUSE_S: Final = 0.1
_PAUSE_MAX_S: Final = 2.0
#: The maximum number of requests for which `http_reply` buffers partial responses. It exceeds a server's
#: connection limit.
_PARTLY_MAX: Final = 1024


class HttpRequest(Actor):
    """Sends an HTTP request for each event on `body`, and emits the response `{status, headers, body, url}`.

    The response is emitted regardless of its status. This template requires the `web` extra.

    If there is no complete response within `timeout`, even after `retries`, the reason is sent to `error`. A
    response larger than `bytes_max` fails the tick. Redirects are not followed, and no proxy is used. The
    most recent object on `headers` is merged over the parameter of that name.

    If `error` is neither connected nor exposed, the tick fails instead, so `on_failure` applies. The same is
    true of `out` for a status of 300 or above.

    In the path or query of `url`, `{name}` is replaced with that field of the event, and `{value}` with the
    whole value if it is not an object. Values are percent-encoded, so they cannot change the path or add a
    parameter. With `parallel` there is no `headers` input, and `workers=8` in `Network.add` sends eight
    requests concurrently.

    GET and HEAD send no body. Other methods send bytes and strings unchanged and other values as JSON, with
    the tick id as the `idempotency-key` header. A received body is parsed as JSON if its content type says
    so. Otherwise it is a string, or `{base64}` if it is not text.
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
        """Omit `headers` in parallel mode, because concurrent ticks cannot have state."""
        ports = dict(super().ports())
        if self.config.parallel:
            vars(self)["State"] = None
            del ports["headers"]
        return ports

    def check_effects(self) -> None:
        """Fail to start if the server is not allowed, or the extra is missing."""
        (self.effects or Effects()).check_url(self.config.url)
        require_extra("http_request", "web", "httpx")

    def run(self, tick: Tick[State]) -> None:
        """Keep headers, or send a request."""
        from meshfold_core.http_transport import NO_RESPONSE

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
        from meshfold_core.http_transport import HttpTransport

        config = self.config
        server = (self.effects or Effects()).check_url(url)
        async with contextlib.aclosing(HttpTransport(self._tls, config.timeout, config.bytes_max)) as http:
            response, data = await http.send(http.request(config.method, url, server, headers, body))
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
    """Listens for HTTP requests, and emits each as `{id, method, path, query, headers, body}`.

    The event's key is the request id. An `http_reply` in the same network and process sends the response.
    This template requires the `web` extra.

    The client receives 503 if there is no credit, and 504 if there is no response within `timeout`. A
    different path gets 404, a different method 405, an oversized body 413, and invalid JSON 400. Bodies are
    parsed as in `http_request`. On each start, `address` receives `host:port`, which tells you the port that
    was chosen for port 0.

    With `raw`, a request also includes `raw.body`, its bytes in base64, and `raw.query`, the string after the
    `?`. Use them to verify a webhook signature, or to read all values of a repeated parameter, since `query`
    has only the last.

    With `certificate` and `key`, two PEM files that `Effects.secrets` allows for `listen`, it serves HTTPS.
    The files are reloaded when they change. There is no authentication, and an address gets 256 open
    requests, so put a reverse proxy in front of it on a public network.
    """

    request = Out[Any](port_type("request", "object"))
    address = Out[str](port_type("address", "text"))
    Config = Listening
    _server: Server | None = None

    def check_effects(self) -> None:
        """Fail to start if the address is not allowed, or the extra is missing."""
        (self.effects or Effects()).check_listen(self.config.listen)
        self._tls_files()
        require_extra("http_listen", "web", "starlette", "uvicorn")

    def _tls_files(self) -> list[Path]:
        paths = (self.config.certificate, self.config.key)
        effects = self.effects or Effects()
        return [effects.check_secret(path, self.config.listen) for path in paths if path is not None]

    def start(self, tick: Tick[None]) -> None:
        """Begin to listen."""
        from meshfold_actors.templates.http_server import Server

        address = (self.effects or Effects()).check_listen(self.config.listen)
        sender = tick.sender(self.request)
        try:
            self._server = Server(
                address,
                self.config,
                _exchanges(self),
                lambda request: sender.try_send(request, key=request["id"]),
                Certificate(self._tls_files, tick.problems) if self.config.key else None,
                tick.problems,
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
    """Responds to a request from `http_listen` once every connected input has an event for it.

    `request` is matched by its `id`, and the other inputs by their key, which every event derived from a
    request inherits. Responses therefore cannot be mixed up by ticks that fail or overtake each other. `type`
    overrides the content type that is inferred from the body. `sent` is false if the request is no longer
    waiting. A second response to the same request fails the tick.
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
        #: the partial response to each request. This is not actor state, because connections do not outlive
        #: the process
        self._partly: dict[str, dict[str, Any]] = {}

    def run(self, tick: Tick[None]) -> None:
        """Buffer one part of a response, and send the response once it is complete."""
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
        """Return the id of the request that an event belongs to, and what it adds to the response."""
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
