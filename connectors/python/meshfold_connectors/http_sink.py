"""A sink that sends events to a URL, one in each request or in batches."""

import asyncio
import hashlib
import time
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, ClassVar, Final, Literal
from urllib.parse import quote

import httpx

from meshfold_connectors.http_client import REQUEST_SETTINGS, HttpClient, HttpLogin, http_endpoint, url_of
from meshfold_connectors.messages import (
    correction_headers,
    has_placeholder,
    json_of,
    name_for,
    partial_headers,
    payload_of,
)
from meshfold_connectors.tls import Tls
from meshfold_connectors.topics import Publication, Server
from meshfold_connectors.trace_headers import trace_headers
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.model.event import Event
from meshfold_core.ports.connectors import Secret, Setup

__all__ = ("HttpSink",)

#: The client errors that say nothing about the event: the login, the method, the media type, or the moment.
_NOT_THE_EVENT: Final = frozenset((401, 405, 406, 407, 408, 415, 421, 423, 425, 426, 429))
#: The same, unless the URL depends on the event.
_ABOUT_THE_URL: Final = frozenset((403, 404, 410))
_JSON_KINDS: Final = ("json", "float", "int", "bool")
#: For so many seconds, a conflict can mean that an earlier request with the same key is still running.
CONFLICT_S_MAX: Final = 300.0


class HttpSink:
    """A sink that sends events to a URL, in order. Delivery is at least once.

    Each request has the header `Idempotency-Key`. For a single event, it is the event id, so a server that
    honours it gets each event exactly once. For a batch, it is a hash of the ids. A retry sends the same
    batch, but a restarted node may form other batches, so deduplicate those by the ids in `envelope`.

    After a connection error, a redirect, a status of 5xx or 429, or a rejected login, the sink waits, for as
    long as `Retry-After` says, and creates no dead letter. An event that the server rejects, such as with 400
    or 422, becomes a dead letter, and the others of its batch are sent. The statuses 403, 404 and 410 reject
    an event only if the URL depends on it. After a request without a response, 409 is retried for five
    minutes, because the server may still be processing that request.

    Requires the `http` extra.

    >>> from meshfold.connectors import HttpSink
    >>> HttpSink("https://erp.local/machines/{device}/counts", envelope=True).reaches
    [Reach(effect='connect', target='erp.local:443')]

    :param url: `http://` or `https://`. In its path and query, `{device}` and `{key}` are replaced by those
        of the event, percent-encoded
    :param method: the method of each request
    :param format: `single` sends one request for each event. `array` sends a batch as a JSON array, and
        `lines` as JSON Lines. The option `batch` of the sink limits its size
    :param envelope: send a JSON object with `id`, `device`, `key`, `time` (in ns) and `value`
    :param headers: further headers of each request. They can replace `Content-Type`
    :param token, token_header, password, token_url, client_id, client_secret, token_parameters, tls,
        insecure: as for `HttpSource`
    :raises ConfigError: if an argument is invalid
    """

    connection_settings = REQUEST_SETTINGS
    example_connection: ClassVar[Mapping[str, object]] = {"url": "http://NAME"}
    #: see `Sink`
    corrections = None

    def __init__(
        self,
        url: str,
        *,
        method: Literal["POST", "PUT", "PATCH"] = "POST",
        format: Literal["single", "array", "lines"] = "single",
        envelope: bool = False,
        headers: Mapping[str, str] | None = None,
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
        endpoint = http_endpoint(url, tls)
        login = HttpLogin(
            token, password, token_header, token_url, client_id, client_secret, token_parameters, insecure
        )
        self._client = HttpClient(endpoint, login, headers)
        self.reaches = self._client.reaches
        self._url = url_of(endpoint)
        self.publication = Publication([Server.at("http", endpoint)], f"/{endpoint.path.strip('/')}", "/")
        if format not in ("single", "array", "lines"):
            raise ConfigError(f"format cannot be {format!r}", fix="use single, array or lines", item="format")
        if has_placeholder(endpoint.host) or (has_placeholder(self._url) and format != "single"):
            fix = "put it in the path or the query, and send single events"
            raise ConfigError("this URL cannot have a placeholder", fix=fix, item="url")
        self._method = method
        self._format = format
        self._envelope = envelope
        self.batch = 50 if format == "single" else 500
        #: the ids of the batch whose outcome is unknown
        self._unanswered: list[str] = []
        #: when the server has first responded to its retry with a conflict
        self._conflict_s: float | None = None

    async def open(self, setup: Setup) -> None:
        """See `Sink.open`."""
        self._name = setup.name
        self._outcomes = setup.outcomes
        await self._client.open(setup)
        kind = setup.route.schema.kind
        if self._format == "lines":
            self._content_type = "application/x-ndjson"
        elif self._format == "array" or self._envelope or kind in _JSON_KINDS:
            self._content_type = "application/json"
        else:
            self._content_type = "text/plain; charset=utf-8" if kind == "str" else "application/octet-stream"
        # A server that is down shows at once, without a request that it could take for an event.
        endpoint = self._client.endpoint
        _, writer = await asyncio.open_connection(endpoint.host, endpoint.port)
        writer.transport.abort()

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """See `Sink.write`."""
        messages = self._outcomes.encode(events, self._message_of)
        size = 1
        if self._format != "single":
            # A retry must have the same idempotency key, although the node may have added events.
            ids = [event.id for event, _ in messages[: len(self._unanswered)]]
            if ids and ids == self._unanswered:
                await self._send(messages[: len(ids)])
                del messages[: len(ids)]
            size = len(events)
        for first in range(0, len(messages), size):
            await self._send(messages[first : first + size])
        self._outcomes.raise_if_rejected(events)

    def _message_of(self, event: Event[Any]) -> tuple[str, bytes]:
        encode = payload_of if self._format == "single" else json_of
        return name_for(self._url, event, "", escape=_escape), encode(event, envelope=self._envelope)

    async def _send(self, messages: list[tuple[Event[Any], tuple[str, bytes]]]) -> None:
        events = [event for event, _ in messages]
        ids = [event.id for event in events]
        key = ids[0] if self._format == "single" else hashlib.sha256(" ".join(ids).encode()).hexdigest()
        headers = {
            "Content-Type": self._content_type,
            "Idempotency-Key": key,
            **trace_headers(*events),
            **partial_headers(*events),
            **(correction_headers(events[0]) if self._format == "single" else {}),
        }
        url = messages[0][1][0]
        body = self._body([data for _, (_, data) in messages])
        is_retry = ids == self._unanswered
        self._unanswered = ids
        try:
            response = await self._client.request(self._method, url, body, headers)
        except ConnectionError as error:
            # Unlike other errors, this one never counts as an attempt of the events.
            raise ConfigError(str(error), fix="check the server and the network", item="url") from None
        if is_retry and response.status == HTTPStatus.CONFLICT:
            self._conflict_s = self._conflict_s or time.monotonic()
            if time.monotonic() < self._conflict_s + CONFLICT_S_MAX:
                raise ConfigError(
                    response.summary, fix="wait until it has ended the first request", item="url"
                )
        self._conflict_s = None
        if not response.is_success and not self._rejects_events(response.status):
            fix = "check the server, the URL and the login"
            if httpx.codes.is_server_error(response.status):
                skip = f"meshfold consumer skip {self._name} --event {ids[0] if len(ids) == 1 else 'ID'}"
                fix = f"check the server. If an event causes this, run `{skip}`"
            raise ConfigError(response.summary, fix=fix, item="url")
        self._unanswered = []
        if response.is_success:
            for event in events:
                self._outcomes.written(event)
        elif len(events) == 1:
            self._outcomes.rejected(events[0], response.summary)
        else:
            raise Rejected(response.summary)

    def _rejects_events(self, status: int) -> bool:
        if status in _ABOUT_THE_URL:
            return has_placeholder(self._url)
        return httpx.codes.is_client_error(status) and status not in _NOT_THE_EVENT

    def _body(self, documents: list[bytes]) -> bytes:
        if self._format == "single":
            return documents[0]
        return b"[%b]" % b",".join(documents) if self._format == "array" else b"\n".join([*documents, b""])

    async def close(self) -> None:
        """See `Sink.close`."""
        await self._client.close()


def _escape(part: str) -> str:
    if not part.strip("."):
        raise Rejected(f"{part!r:.80} cannot be a part of a URL")
    return quote(part, safe="")
