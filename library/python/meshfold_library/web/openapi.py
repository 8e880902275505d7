"""The template that calls a web service through its OpenAPI document.

It handles authentication, rate limiting and retries. `operation.py` builds the requests.
"""

import asyncio
import functools
import math
import ssl
import time
from typing import Annotated, Any, ClassVar, Final, TypeAlias
from urllib.parse import urlencode

import httpx
import msgspec

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out, Var
from meshfold_actors.templates.bodies import read_body
from meshfold_actors.tick import Tick
from meshfold_core.errors import WiringError
from meshfold_core.http_transport import NO_RESPONSE, HttpTransport
from meshfold_core.text import decode_text
from meshfold_library.parameters import VALUE_BYTES_MAX, Hertz, Seconds, Secret, Settings, effects_of
from meshfold_library.web.operation import Operation, Request, without_secret

__all__ = ("OpenApi",)

Retries: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=100)]
Size: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=VALUE_BYTES_MAX)]

#: The initial and the maximum backoff between retries, in seconds.
_BACKOFF_S: Final = 0.5
_BACKOFF_MAX_S: Final = 300.0
_IDEMPOTENT_METHODS: Final = ("GET", "HEAD", "PUT", "DELETE", "OPTIONS")


class OpenApi(Actor):
    """Calls an `operation` of an OpenAPI 3 `document` for each event, and emits `{status, headers, body}`.

    `document` is a JSON or YAML file within `Effects.files`. `operation` is an `operationId`, or a string
    such as `GET /orders`. Each input event is an object with the operation's parameters by name, and its
    `body`. Values are escaped, so they cannot change the path or add a parameter. The `server` defaults to
    the one in the document, and must be in `Effects.http`. Redirects are not followed.

    `secret` must be within `Effects.secrets`, and is read for each request. It is sent as the document
    specifies: as an API key, as a bearer token, or as `user:password`. If a response contains the secret, it
    is replaced by `***`.

    At most `rate` requests start each second. To run eight requests concurrently, pass `parallel=8` to
    `Network.add`. A request is retried up to `retries` times after status 429 or a failure to connect.
    Idempotent methods are also retried after status 502 to 504 or a missing response. A `Retry-After` header
    delays all requests. If there is no complete response within `timeout`, the reason is emitted on `error`.

    If `error` is neither connected nor exposed, the tick fails instead, so `on_failure` applies. The same is
    true of `out` for a status of 300 or above.
    """

    in_ = In[Any](Var("in", ("json",)))
    out = Out[Any](Var("out", ("json",)))
    error = Out(str)
    taints = ("DET_EXTERNAL_LOOKUP",)
    needs = ("files", "http", "secrets")
    described_ports = ("in object", "out object, error text")
    example: ClassVar[dict[str, Any]] = {"document": "/data/orders.yaml", "operation": "getOrder", "rate": 5}

    class Config(Settings, frozen=True):
        """The parameters."""

        document: str
        operation: str
        server: str | None = None
        secret: Secret | None = None
        rate: Hertz | None = None
        retries: Retries = 3
        timeout: Seconds = 30.0
        bytes_max: Size = 8 << 20

    #: when the next request may begin, on the monotonic clock
    _next_s = 0.0

    @functools.cached_property
    def _operation(self) -> Operation:
        path = self.config.document
        try:
            decode = msgspec.json.decode if path.endswith(".json") else msgspec.yaml.decode
            return Operation(decode(decode_text(effects_of(self).read_config(path))), self.config.operation)
        except (OSError, LookupError, TypeError, ValueError, AttributeError, msgspec.MsgspecError) as error:
            raise WiringError(
                f"{path} cannot be used: {error!s:.400}",
                fix="name an OpenAPI 3 document, and one of its operations",
                item=self.added_as,
            ) from None

    @property
    def _server(self) -> str:
        return str(self.config.server or self._operation.server).rstrip("/")

    def _secret(self) -> str | None:
        if self.config.secret is None:
            return None
        effects = effects_of(self)
        host, port = effects.check_url(self._server)
        return effects.reveal(self.config.secret, f"{host}:{port}")

    def check_effects(self) -> None:
        """Reject to start if the document or the server is not allowed, or the login does not fit."""
        effects_of(self).check_url(self._server)
        if "?" in self._server or "#" in self._server:
            raise WiringError(
                "the server URL must not have a query or a fragment",
                fix="write https://host/path",
                item=self.added_as,
            )
        if self._secret() is None and self._operation.needs_login:
            raise WiringError(
                f"{self.config.operation} needs a login", fix="give it a secret", item=self.added_as
            )
        if self.config.secret is not None and self._operation.login is None:
            what = f"the document does not say how {self.config.operation} takes one secret"
            raise WiringError(what, fix="add a security scheme, or leave out the secret", item=self.added_as)

    async def start(self, tick: Tick[None]) -> None:
        """Create the HTTP client. It uses no proxy, and keeps no cookies."""
        tls = ssl.create_default_context()
        self._http = HttpTransport(tls, self.config.timeout, self.config.bytes_max)

    async def stop(self) -> None:
        """Close its connections."""
        await self._http.aclose()

    async def run(self, tick: Tick[None]) -> None:
        """Call the operation."""
        event = tick.event(self.in_)
        values = msgspec.json.decode(event.payload or b"", type=dict[str, Any])
        secret = self._secret()
        request = self._operation.request(values, secret)
        wired = self.wiring.connected
        is_idempotent = self._operation.method in _IDEMPOTENT_METHODS
        attempt = 0
        while True:
            await self._throttle()
            is_last = attempt == self.config.retries or tick.stopping
            backoff_s = _BACKOFF_S * 2**attempt
            try:
                response = await self._exchange(request, secret)
            except NO_RESPONSE as error:
                if is_last or not (is_idempotent or isinstance(error, httpx.ConnectError)):
                    reason = without_secret(f"{type(error).__name__}: {error}".encode(), secret).decode()
                    return tick.done(error=reason) if "error" in wired else tick.fail(reason)
            else:
                status = response["status"]
                if is_last or not (status == 429 or (is_idempotent and 502 <= status <= 504)):
                    if status >= 300 and "out" not in wired:
                        return tick.fail(f"the response has the status {status}: {response['body']!s:.200}")
                    return tick.done(out=response)
                retry_after = response["headers"].get("retry-after", "")
                backoff_s = int(retry_after[:9]) if retry_after.isdecimal() else backoff_s
            self._next_s = max(self._next_s, time.monotonic() + min(backoff_s, _BACKOFF_MAX_S))
            attempt += 1

    async def _throttle(self) -> None:
        while (left_s := self._next_s - time.monotonic()) > 0:  # noqa: ASYNC110 - it waits for a time
            await asyncio.sleep(left_s)
        self._next_s = time.monotonic() + 1 / (self.config.rate or math.inf)

    async def _exchange(self, request: Request, secret: str | None) -> dict[str, Any]:
        url = self._server + request.path + (f"?{urlencode(request.query)}" if request.query else "")
        headers = {"accept": "application/json, */*", "user-agent": "meshfold", **request.headers}
        headers["accept-encoding"] = "identity"
        server = effects_of(self).check_url(url)
        sent = self._http.request(self._operation.method, url, server, headers, request.body)
        response, data = await self._http.send(sent)
        # Without the charset: the secret is only recognized in UTF-8.
        media_type = response.headers.get("content-type", "").partition(";")[0]
        return {
            "status": response.status_code,
            "headers": {
                name: without_secret(value.encode(), secret).decode()
                for name, value in response.headers.items()
            },
            "body": read_body(without_secret(data, secret), media_type, strict=False),
        }
