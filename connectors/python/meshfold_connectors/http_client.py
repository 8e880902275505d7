"""The HTTP client of the connectors, built on httpx: logins, bounded responses and `Retry-After`.

Redirects are not followed, and proxies of the environment are not used, so a request reaches only the
servers of its connection.
"""

import asyncio
import base64
import contextlib
import email.utils
import math
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import quote_plus, urlencode

import httpx
import msgspec

from meshfold_connectors.endpoint import Endpoint
from meshfold_connectors.tls import Tls
from meshfold_core.errors import ConfigError, TooLarge
from meshfold_core.http_parsing import charset_of
from meshfold_core.http_transport import BodyTooLarge, HttpTransport
from meshfold_core.ports.connectors import Secret, Setup
from meshfold_core.ports.message_budget import MESSAGE_BYTES_MAX

__all__ = ("REQUEST_SETTINGS", "HttpClient", "HttpLogin", "Response", "http_endpoint", "url_of")

#: The connection settings of the source and the sink. Even the path is one, because a device can take a GET
#: for a command, and a server can have a page that repeats the login.
REQUEST_SETTINGS: Final = (
    "url",
    "method",
    "headers",
    "token",
    "token_header",
    "password",
    "token_url",
    "client_id",
    "client_secret",
    "token_parameters",
    "tls",
    "insecure",
)
ANSWER_CHARS_MAX: Final = 200
RETRY_AFTER_S_MAX: Final = 86_400.0
#: A delay up to this length is slept. A longer one is reported, until a later attempt finds it over.
SLEEP_S_MAX: Final = 3.0
#: An access token is renewed after this fraction of its lifetime.
RENEW_AFTER: Final = 0.8
#: If a server sets more cookies (RFC 6265, section 6.1), all are discarded, because each slows every request.
COOKIES_MAX: Final = 50
_DEFAULT_HEADERS: Final = {"Accept": "*/*", "Accept-Encoding": "gzip, deflate", "User-Agent": "meshfold"}
#: An unclosed quote extends to the end of the header, so that no text is scanned twice.
_QUOTED: Final = r'"(?:[^"\\]|\\.)*+"?'
_LINK: Final = re.compile(rf'<([^<>]*+)>((?:[^",<]|{_QUOTED})*+)')
_PARAMETER: Final = re.compile(rf";\s*+([^\s=;]++)\s*+=\s*+({_QUOTED}|[^\s;]*+)")
_LOGIN_FIX: Final = (
    "set one of token, password with USER@ in the URL, or token_url, client_id and client_secret"
)


def http_endpoint(url: str, tls: Tls | None) -> Endpoint:
    """Parse an `http://` or `https://` URL. Raises `ConfigError`."""
    return Endpoint.parse(url, {"http": 80, "https": 443}, tls, secure="https", has_query=True)


def url_of(endpoint: Endpoint) -> str:
    """Return the URL of an endpoint, without its user."""
    return f"{endpoint.scheme}://{endpoint.address}{endpoint.path}?{endpoint.query}".removesuffix("?")


@dataclass(frozen=True, slots=True)
class HttpLogin:
    """The settings of a login, as `HttpSource` describes them."""

    token: Secret | None = field(default=None, repr=False)
    password: Secret | None = field(default=None, repr=False)
    token_header: str | None = None
    token_url: str | None = None
    client_id: str | None = None
    client_secret: Secret | None = field(default=None, repr=False)
    token_parameters: Mapping[str, str] | None = None
    insecure: bool = False


class Response(NamedTuple):
    """A complete response."""

    status: int
    headers: httpx.Headers
    body: bytes
    #: the charset that the headers name, and the target of `Link: rel="next"` (RFC 8288)
    charset: str
    next_link: str | None
    #: the address, the status and the start of the body, for an error message
    summary: str

    @property
    def is_success(self) -> bool:
        """Whether the status is 2xx."""
        return httpx.codes.is_success(self.status)


class _AccessToken(msgspec.Struct):
    access_token: str
    expires_in: float | None = None


class HttpClient:
    """The requests of one connector. It remembers a delay across connections.

    :param headers: further headers of each request
    :raises ConfigError: if the settings of the login do not fit together, or a header is invalid
    """

    def __init__(self, endpoint: Endpoint, login: HttpLogin, headers: Mapping[str, str] | None) -> None:
        oauth = (login.token_url, login.client_id, login.client_secret)
        kinds = sum(secret is not None for secret in (login.token, login.password, login.client_secret))
        if (
            kinds > 1
            or (login.password is None) != (endpoint.user is None)
            or oauth.count(None) not in (0, len(oauth))
            or (login.token_header and login.token is None)
            or (login.token_parameters and login.token_url is None)
        ):
            raise ConfigError(
                "the settings of the login do not fit together", fix=_LOGIN_FIX, item="password"
            )
        if any(
            not (text.isascii() and text.isprintable()) for pair in (headers or {}).items() for text in pair
        ):
            raise ConfigError("a header is not printable ASCII", item="headers")
        self._headers = httpx.Headers(headers)
        if "authorization" in self._headers:
            raise ConfigError("headers cannot contain a login", fix=_LOGIN_FIX, item="headers")
        endpoint.require_encryption(login.token, login.password, login.client_secret, insecure=login.insecure)
        self.endpoint = endpoint
        self._login = login
        self._token_endpoint = None
        self.reaches = [endpoint.reach]
        if login.token_url is not None:
            self._token_endpoint = http_endpoint(login.token_url, None)
            self._token_endpoint.require_encryption(login.client_secret, insecure=login.insecure)
            self.reaches.append(self._token_endpoint.reach)
        self._transports: dict[Endpoint, HttpTransport] = {}
        self._access_token = ""
        self._renew_s = -math.inf
        self._not_before_s = -math.inf
        self._delay_reason = ""

    async def open(self, setup: Setup) -> None:
        """Read the secrets and certificates. This connects to nothing.

        :raises ConfigError: while a `delay` lasts, with its reason
        """
        if (left_s := self._not_before_s - time.monotonic()) > SLEEP_S_MAX:
            raise ConfigError(self._delay_reason, fix=f"it tries again in {left_s:.0f} s", item="url")
        await asyncio.sleep(left_s)
        self._setup = setup
        login = self._login
        self._login_headers: dict[str, str] = {}
        if login.token is not None:
            # A header cannot end with a space. The token without it must be redacted, too.
            token = setup.reveal(setup.reveal(login.token).strip())
            name = login.token_header or "Authorization"
            self._login_headers = {name: token if login.token_header else f"Bearer {token}"}
        elif login.password is not None:
            self._login_headers = self._basic(str(self.endpoint.user), setup.reveal(login.password))
        for at in filter(None, (self.endpoint, self._token_endpoint)):
            for key in at.query_keys:
                setup.reveal(key)
            tls = at.tls and (self.endpoint.tls or at.tls)
            if tls is not None and at.host != self.endpoint.host:
                tls = replace(tls, server_name=None)
            self._transports[at] = HttpTransport(
                tls.client_context() if tls else None, None, MESSAGE_BYTES_MAX
            )
        self._cookies = httpx.Cookies()

    def _basic(self, user: str, password: str) -> dict[str, str]:
        encoded = base64.b64encode(f"{user}:{password}".encode()).decode()
        return {"Authorization": f"Basic {self._setup.reveal(encoded)}"}

    def delay(self, seconds: float, reason: str) -> None:
        """Let `open` wait for at least this long from now."""
        self._not_before_s = max(self._not_before_s, time.monotonic() + seconds)
        self._delay_reason = reason

    async def request(
        self, method: str, url: str, body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> Response:
        """Send a request, and return its response, whatever the status. It has no timeout.

        The response begins a new message in `Setup.budget`.

        :param headers: defaults, which those of the connector's settings replace
        :raises ConnectionError: if there is no complete response
        :raises ConfigError: if the response is too large or damaged, or no access token is issued
        """
        merged = httpx.Headers(headers)
        merged.update(self._headers)
        while True:
            is_new = self._token_endpoint is None or await self._renew_token(self._token_endpoint)
            merged.update(self._login_headers)
            if self._access_token:
                merged["Authorization"] = f"Bearer {self._access_token}"
            response = await self._send(self.endpoint, method, url, body, merged)
            if response.status != HTTPStatus.UNAUTHORIZED or is_new:
                return response
            self._renew_s = -math.inf

    async def _renew_token(self, at: Endpoint) -> bool:
        """Get an access token if one is due (RFC 6749, section 4.4), and return whether it was."""
        if time.monotonic() < self._renew_s:
            return False
        login = self._login
        assert login.client_id is not None and login.client_secret is not None
        secret = self._setup.reveal(login.client_secret)
        form = {"grant_type": "client_credentials", **(login.token_parameters or {})}
        headers = {"Content-Type": "application/x-www-form-urlencoded", "Accept": "application/json"}
        basic = self._basic(quote_plus(login.client_id), self._setup.reveal(quote_plus(secret)))
        began_s = time.monotonic()
        response = await self._send(at, "POST", url_of(at), urlencode(form).encode(), headers | basic)
        if response.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            # Many servers accept the credentials only in the form.
            form |= {"client_id": login.client_id, "client_secret": secret}
            response = await self._send(at, "POST", url_of(at), urlencode(form).encode(), headers)
        fix = "check token_url, client_id, client_secret and token_parameters"
        if not response.is_success:
            raise ConfigError(f"no access token was issued: {response.summary}", fix=fix, item="token_url")
        try:
            token = msgspec.json.decode(response.body, type=_AccessToken, strict=False)
        except msgspec.DecodeError as error:
            raise ConfigError(
                f"{at.address} sent no access token: {error}", fix=fix, item="token_url"
            ) from None
        self._access_token = token.access_token
        self._renew_s = began_s + RENEW_AFTER * (token.expires_in or math.inf)
        return True

    async def _send(
        self, at: Endpoint, method: str, url: str, body: bytes | None, headers: Mapping[str, str]
    ) -> Response:
        http = self._transports[at]
        merged = httpx.Headers(_DEFAULT_HEADERS)
        merged.update(headers)
        request = http.request(method, url, (at.host, at.port), merged, body)
        self._cookies.set_cookie_header(request)
        try:
            response, received = await http.send(request)
        except BodyTooLarge:
            what = f"the response of {at.address} is larger than {MESSAGE_BYTES_MAX >> 20} MiB"
            raise ConfigError(what, fix="request smaller pages", item="url") from None
        except httpx.HTTPError as error:
            reason = self._without_token(str(error) or type(error).__name__)
            raise ConnectionError(f"the request to {at.address} failed: {reason}") from None
        self._cookies.extract_cookies(response)
        if len(self._cookies) > COOKIES_MAX:
            self._cookies.clear()
        content = self._decompressed(at, received, response.headers)
        summary = f"{at.address} responded with {response.status_code}"
        if not response.is_success:
            text = response.headers.get("location") or content[: 1 << 16].decode(errors="replace")
            summary += f": {self._setup.redact(self._without_token(text))[:ANSWER_CHARS_MAX]}"
            self.delay(_retry_after_s(response.headers), summary)
        next_link = _next_link(response.headers.get("link", ""))
        return Response(
            response.status_code,
            response.headers,
            content,
            charset_of(response.headers.get("content-type", "")),
            next_link,
            summary,
        )

    def _decompressed(self, at: Endpoint, body: bytes, headers: httpx.Headers) -> bytes:
        try:
            self._setup.budget.begin(len(body))
            for encoding in map(str.lower, headers.get_list("content-encoding", split_commas=True)):
                # Some devices name a charset in this header, so an unknown name is ignored.
                if encoding in ("br", "zstd", "compress"):
                    raise ValueError(f"its encoding is {encoding}, and only gzip and deflate are supported")
                if encoding in ("gzip", "x-gzip", "deflate"):
                    body = self._setup.budget.decompress(body)
        except (TooLarge, ValueError) as error:
            raise ConfigError(f"the response of {at.address} was rejected: {error}", item="url") from None
        return body

    def _without_token(self, text: str) -> str:
        return text.replace(self._access_token, "REDACTED") if self._access_token else text

    async def close(self) -> None:
        """Close the connections. Idempotent."""
        while self._transports:
            await self._transports.popitem()[1].aclose()


def _next_link(header: str) -> str | None:
    """Return the target with the relation `next`. httpx misreads quoted parameters, and `;` in a target."""
    for target, parameters in _LINK.findall(header):
        relations = (text for name, text in _PARAMETER.findall(parameters) if name.lower() == "rel")
        if "next" in next(relations, "").strip('"').lower().split():
            return str(target)
    return None


def _retry_after_s(headers: httpx.Headers) -> float:
    """Return the delay that a response asks for (RFC 9110, 10.2.3). A date is by the server's clock."""
    text = headers.get("retry-after", "0")
    seconds = 0.0
    try:
        seconds = float(text)
    except ValueError:
        with contextlib.suppress(ValueError, OverflowError):
            parse = email.utils.parsedate_to_datetime
            now_s = parse(headers["date"]).timestamp() if "date" in headers else time.time()
            seconds = parse(text).timestamp() - now_s
    return min(seconds, RETRY_AFTER_S_MAX) if seconds > 0 else 0.0
