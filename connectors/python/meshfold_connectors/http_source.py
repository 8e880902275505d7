"""A source that polls a URL, with pages and a cursor."""

import asyncio
import time
import zlib
from collections import deque
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, ClassVar, Final, Literal

import httpx

from meshfold_connectors.decoder import MessageDecoder, MessageExpression
from meshfold_connectors.endpoint import Endpoint
from meshfold_connectors.http_client import (
    REQUEST_SETTINGS,
    HttpClient,
    HttpLogin,
    Response,
    http_endpoint,
    url_of,
)
from meshfold_connectors.http_position import HttpPoll, HttpPosition
from meshfold_connectors.http_template import RequestTemplate
from meshfold_connectors.tls import Tls
from meshfold_connectors.topics import Server, TopicFilter
from meshfold_core.durations import Duration, positive_ns
from meshfold_core.errors import ConfigError
from meshfold_core.ports.connectors import Reading, Readings, Secret, Setup
from meshfold_core.record_codec import Codec
from meshfold_core.text import NotText, decode_text

__all__ = ("HttpSource",)

#: `open` sends a request, and the node gives it 30 s.
TIMEOUT_S_MAX: Final = 25.0
#: After a failure, the next request waits for `every`, but no longer than this.
RETRY_S_MAX: Final = 60.0
#: A link to one of this many earlier pages ends a poll.
PAGES_REMEMBERED: Final = 100
#: A poll starts again after the server has rejected one of its later pages this often.
PAGE_ATTEMPTS_MAX: Final = 3
#: The maximum length of a cursor, and of the name of a page.
POSITION_CHARS_MAX: Final = 16_384
#: The statuses with which servers reject a page that has expired.
_EXPIRED: Final = (400, 404, 410, 422)
_POSITION: Final = Codec("http.position", HttpPosition)
_PROBE: Final = "inspect it with `meshfold network probe`"


class HttpSource:
    """A source that polls a URL, and decodes the body of each successful response.

    Any other response, including a redirect, gives no reading. It is bad quality and a problem, and the
    source waits for as long as `Retry-After` says. A response can have up to 8 MiB after decompression.

    `url` and `body` can have the placeholders `{cursor}`, `{page}`, `{poll_time}` and `{last_poll_time}`,
    which `docs/reference/connectors.md` describes. With `{cursor}` or `{last_poll_time}`, the source asks
    only for what is new. Otherwise each poll reads the current values, and an outage is a gap.

    The next page is saved together with the readings, so a poll resumes there after a failure or a restart.
    The cursor advances with the last page, whether the oldest or the newest records come first. A cursor that
    cannot advance is a problem. Only the request for a next page does not wait for `every`.

    Requires the `http` extra.

    >>> from meshfold.connectors import HttpSource
    >>> HttpSource("http://meter.local/status", every="5s", fields={"value": "watt"}).reaches
    [Reach(effect='connect', target='meter.local:80')]

    :param url: `http://` or `https://`, with a path and a query
    :param every: the polling interval, in seconds or as a string such as `"500ms"`
    :param fields: expressions that split, filter and convert a body into readings. See
        `docs/reference/messages.md`. By default, the whole body is the value
    :param key: the default key of the readings
    :param method: the method of each request
    :param body: the body of each request, which is JSON unless `headers` says otherwise
    :param headers: further headers of each request
    :param timeout: the time for one request, including a login. At most 25 s
    :param next_page: an expression of the response, such as `links.next`, for the value of `{page}`. Without
        that placeholder, it is the URL of the next page, on the same server. If it is missing, null or empty,
        the poll ends. The default is the header `Link` with `rel="next"` (RFC 8288). If the cursor itself
        selects the next page, use the same expression as for `cursor`
    :param initial_page: the value of `{page}` in the first request of each poll
    :param cursor: an expression of the response, such as `last(items).id`, for `{cursor}` in the next poll
    :param initial_cursor: the value of `{cursor}` in the first poll
    :param token: a token to send as a bearer token
    :param token_header: send `token` as it is in this header instead, such as `X-API-Key`
    :param password: the password for basic authentication. It requires `USER@` before the host in the URL
    :param token_url, client_id, client_secret: log in with OAuth 2 client credentials (RFC 6749, section
        4.4). The access token is renewed before it expires, and after the status 401
    :param token_parameters: further parameters of the token request, such as `scope` or `audience`
    :param tls: the certificates for an `https://` URL. They also apply to `token_url`
    :param insecure: whether the login may be sent to another machine without TLS
    :raises ConfigError: if an argument is invalid
    :raises WiringError: if a duration is invalid
    """

    #: An expression can give any text, so those for the page and the cursor also decide what is requested.
    connection_settings = (*REQUEST_SETTINGS, "body", "next_page", "initial_page", "cursor", "initial_cursor")
    example_connection: ClassVar[Mapping[str, object]] = {"url": "http://NAME"}

    def __init__(
        self,
        url: str,
        *,
        every: Duration = "10s",
        fields: Mapping[str, Any] | None = None,
        key: str | None = None,
        method: Literal["GET", "POST"] = "GET",
        body: str | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: Duration = "20s",
        next_page: str | None = None,
        initial_page: str | int | None = None,
        cursor: str | None = None,
        initial_cursor: str | int | None = None,
        token: Secret | None = None,
        token_header: str | None = None,
        password: Secret | None = None,
        token_url: str | None = None,
        client_id: str | None = None,
        client_secret: Secret | None = None,
        token_parameters: Mapping[str, str] | None = None,
        tls: Tls | None = None,
        insecure: bool = False,
    ) -> None:
        login = HttpLogin(
            token, password, token_header, token_url, client_id, client_secret, token_parameters, insecure
        )
        self._client = HttpClient(http_endpoint(url, tls), login, headers)
        self.reaches = self._client.reaches
        # One URL often takes both the queries and the commands that are sent with POST.
        self.topic_filters = [_filter_of(self._client.endpoint)] if method == "GET" else []
        content_type = httpx.Headers(headers).get("Content-Type", "application/json")
        self._template = RequestTemplate(url_of(self._client.endpoint), body, content_type)
        names = self._template.names
        self._every_s = positive_ns(every, "every") / 1e9
        self._timeout_s = positive_ns(timeout, "timeout") / 1e9
        if self._timeout_s > TIMEOUT_S_MAX:
            raise ConfigError(f"timeout can be at most {TIMEOUT_S_MAX:g} s", item="timeout")
        if (cursor is not None) != ("cursor" in names) or (cursor is None and initial_cursor is not None):
            raise ConfigError(
                "a cursor needs both the setting cursor, and {cursor} in url or body", item="cursor"
            )
        if next_page is None if "page" in names else initial_page is not None:
            raise ConfigError(
                "a page needs both the setting next_page, and {page} in url or body", item="next_page"
            )
        self.replays = cursor is not None or "last_poll_time" in names
        self._decoder = MessageDecoder(fields)
        self._has_ids = "id" in (fields or {})
        # An API returns its records again, also with other times.
        self.id_scope = "record"
        self._has_records = "each" in (fields or {})
        self._key = key
        self._method = method
        self._cursor_of = None if cursor is None else MessageExpression("cursor", cursor)
        self._pages_by_cursor = cursor is not None and next_page == cursor and "page" not in names
        self._next_page = (
            None if next_page is None or self._pages_by_cursor else MessageExpression("next_page", next_page)
        )
        self._initial_cursor = None if initial_cursor is None else str(initial_cursor)
        self._initial_page = None if initial_page is None else str(initial_page)
        self._settings = zlib.crc32(ascii((url, body, next_page)).encode())
        # These outlast a connection.
        self._due_s = time.monotonic()
        self._page_failures = 0
        self._start_ns = 0

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._start_ns = self._start_ns or time.time_ns() - round(self._every_s * 1e9)
        await self._client.open(setup)
        self._decoder.bind(setup)
        self._setup = setup
        position = self._position = (
            _POSITION.decode(setup.offset) if setup.offset else HttpPosition(None, self._start_ns)
        )
        position.cursor = position.cursor or self._initial_cursor
        if position.poll and (
            position.poll.settings != self._settings or self._page_failures >= PAGE_ATTEMPTS_MAX
        ):
            position.poll = None
            if self.replays and not self._has_ids:
                text = "a poll could not continue at its next page and began again, so readings were repeated"
                setup.problems.report("pages", text, severity="warning", fix="set fields.id")
        if position.poll is None:
            self._due_s = time.monotonic()
        self._pages: deque[tuple[httpx.URL, bytes | None]] = deque(maxlen=PAGES_REMEMBERED)
        self._failure: Exception | None = None
        self._first: Readings | None = await self._poll()

    @property
    def holds_readings(self) -> bool:
        """Whether a poll has further pages."""
        return self._position.poll is not None or self._first is not None

    async def read(self) -> Readings:
        """See `Source.read`."""
        if self._failure is not None:
            raise self._failure
        if (first := self._first) is not None:
            self._first = None
            return first
        try:
            return await self._poll()
        except (OSError, ConfigError) as error:
            if not self.replays:
                raise
            # The node marks an outage as bad quality only if a source cannot replay.
            self._failure = error
            return Readings([Reading(quality="bad", reason=self._setup.describe(error))])

    async def _poll(self) -> Readings:
        """Read one page."""
        position = self._position
        if position.poll is None:
            await asyncio.sleep(self._due_s - time.monotonic())
            self._due_s += self._every_s
            if self._due_s <= time.monotonic():
                self._due_s = time.monotonic() + self._every_s
            self._pages.clear()
            position.poll = HttpPoll(max(time.time_ns(), position.last_poll_ns), self._settings)
        status = None
        try:
            url, body = self._request(position.poll)
            self._pages.append((url, body))
            headers = {} if body is None else {"Content-Type": "application/json"}
            async with asyncio.timeout(self._timeout_s):
                response = await self._client.request(self._method, str(url), body, headers)
            status = response.status
            items = self._page(position.poll, url, response)
        except (OSError, ConfigError) as error:
            # A page that keeps failing must not hold up the current values on the other pages.
            self._page_failures += status in _EXPIRED or not self.replays
            self._client.delay(min(self._every_s, RETRY_S_MAX), self._setup.describe(error))
            raise
        self._page_failures = 0
        return Readings(items, _POSITION.encode(position))

    def _request(self, poll: HttpPoll) -> tuple[httpx.URL, bytes | None]:
        """Return the URL and the body for the next page of a poll."""
        values = {
            "cursor": self._position.cursor,
            "page": poll.page or self._initial_page,
            "poll_time": poll.time_ns,
            "last_poll_time": self._position.last_poll_ns,
        }
        link = None if "page" in self._template.names else poll.page
        try:
            return httpx.URL(link or self._template.url(values)), self._template.body(values)
        except httpx.InvalidURL:
            raise ConfigError(
                "the URL is not valid with its cursor and page", fix=_PROBE, item="url"
            ) from None

    def _page(self, poll: HttpPoll, url: httpx.URL, response: Response) -> list[Reading]:
        """Return the readings of a response, and advance the position."""
        if not response.is_success:
            raise ConnectionError(response.summary)
        if response.status == HTTPStatus.NO_CONTENT:
            self._finish(poll, is_full=False)
            return []
        body = response.body
        if response.charset != "utf-8":
            try:
                body = decode_text(body, response.charset).encode()
            except (LookupError, NotText) as error:
                raise ConnectionError(
                    f"a response does not have the charset that it states: {error}"
                ) from None
        headers = list(response.headers.items())
        # A poll that finds nothing new is no reason for a warning.
        items = self._decoder.decode(
            body, url.path[1:], self._key, None, headers, may_be_empty=self.replays, has_budget=True
        )
        if self.replays and self._has_records and items and items[0].raw is body:
            # The response was rejected as a whole. To continue would skip its records, and all further pages.
            raise ConfigError(f"a response was rejected: {items[0].reason}", fix=_PROBE, item="fields")
        poll.record_page(None if self._cursor_of is None else self._cursor_of.text(body, headers), items)
        has_pages = poll.page is not None or self._next_page is not None
        page = response.next_link if self._next_page is None else self._next_page.text(body, headers)
        poll.page = _linked(url, page) if page and "page" not in self._template.names else page or None
        if max(len(poll.page or ""), len(poll.cursor or "")) > POSITION_CHARS_MAX:
            what = f"the cursor or the next page has more than {POSITION_CHARS_MAX} characters"
            raise ConfigError(what, fix=_PROBE, item="cursor")
        records = self._decoder.usage.items()
        self._position.records_max = max(self._position.records_max, records)
        if poll.page is None or self._request(poll) in self._pages:
            self._finish(poll, is_full=not has_pages and records == self._position.records_max > 1)
        return items

    def _finish(self, poll: HttpPoll, *, is_full: bool) -> None:
        """End a poll.

        :param is_full: the server may have more records than it has sent
        """
        position = self._position
        problems = self._setup.problems
        if self._cursor_of is not None and poll.cursor is None and poll.has_readings:
            what = f"{self._cursor_of.name} has no value in a response that has readings"
            raise ConfigError(what, fix=_PROBE, item="cursor")
        is_unchanged = poll.cursor is not None and poll.cursor == position.cursor
        if is_unchanged and is_full:
            problems.report(
                "cursor",
                f"the cursor does not advance from {poll.cursor!r:.100}, and no response has had more records"
                f" than this one ({position.records_max}), so later records may be out of reach",
                fix="set next_page, request larger pages, or use a cursor that is unique",
            )
        elif is_unchanged and poll.has_readings and not self._has_ids:
            text = "the server sends readings without advancing the cursor, so they are probably duplicates"
            problems.report("cursor", text, fix="set fields.id")
        else:
            problems.clear("cursor")
        if (
            self._pages_by_cursor
            and poll.cursor not in (None, position.cursor)
            and (poll.has_readings or is_full)
        ):
            self._due_s = time.monotonic()
        position.cursor = poll.cursor or position.cursor
        position.last_poll_ns = poll.time_ns
        position.poll = None

    async def ack(self) -> None:
        """Do nothing: the position is saved with the readings."""

    async def close(self) -> None:
        """See `Source.close`."""
        await self._client.close()


def _filter_of(endpoint: Endpoint) -> TopicFilter:
    levels = f"/{endpoint.path.strip('/')}".split("/")
    return TopicFilter([Server.at("http", endpoint)], [None if "{" in level else level for level in levels])


def _linked(url: httpx.URL, target: str) -> str:
    try:
        after = url.join(target)
    except httpx.InvalidURL, ValueError:
        raise ConfigError("the next page has no valid URL", item="next_page") from None
    if (after.scheme, after.netloc) != (url.scheme, url.netloc):
        raise ConfigError(
            f"the next page is on another server, {after.scheme}://{after.netloc.decode():.100}",
            fix="let next_page return only the path and the query, or put {page} into url",
            item="next_page",
        )
    return str(after)
