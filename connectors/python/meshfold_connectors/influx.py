"""An InfluxDB sink that writes the line protocol over HTTP, built on httpx.

It also works with other servers that accept the line protocol, such as Grafana Live.
"""

from __future__ import annotations

import base64
import math
from collections.abc import Mapping, Sequence
from typing import Any, Final
from urllib.parse import parse_qs

import httpx
import msgspec

from meshfold_connectors.endpoint import Endpoint
from meshfold_connectors.tls import Tls
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.history.layout import Layout, choices
from meshfold_core.model.event import Event
from meshfold_core.ports.connectors import Secret, Setup

__all__ = ("Influx",)

#: Status codes that reject the data itself: it is invalid, too large, or conflicts with a field's type.
_PERMANENT_ERRORS: Final = (400, 413, 422)
_OPTIONS: Final = frozenset(("db", "rp", "org", "orgID", "bucket", "consistency"))
ANSWER_CHARS_MAX: Final = 300
_IN_NAMES: Final = str.maketrans({",": r"\,", "=": r"\=", " ": r"\ "})
_IN_TEXTS: Final = str.maketrans({'"': r"\"", "\\": r"\\"})


class Influx:
    """A sink that writes one InfluxDB point for each event.

    Delivery is at least once. A retried write overwrites its own point, so it creates no duplicates.

    A point has the event's time, the event's key as the tag `key`, and either the field `value` or the fields
    of a record. Events with the same key and time are merged into one point. A field named `time` is written
    as `time_`, because InfluxDB would drop it. An event becomes a dead letter if the server rejects it or if
    it contains a non-finite number.

    Requires the `influx` extra.

    >>> from meshfold.connectors import Influx
    >>> Influx("https://db.local:8086/api/v2/write?org=plant&bucket=line", measurement="load").reaches
    [Reach(effect='connect', target='db.local:8086')]

    :param url: the write endpoint: `/write?db=NAME` for InfluxDB 1, `/api/v2/write?org=NAME&bucket=NAME` for
        later versions, or `/api/live/push/STREAM` for Grafana
    :param measurement: the name of the measurement
    :param tags: additional tags for every point
    :param token: a token to send as a bearer token
    :param password: the password for basic authentication. It requires `USER@` before the host in the URL
    :param tls: the certificates for an `https://` URL
    :raises ConfigError: if an argument is invalid
    """

    batch = 5000

    def __init__(
        self,
        url: str,
        *,
        measurement: str,
        tags: Mapping[str, str] | None = None,
        token: Secret | None = None,
        password: Secret | None = None,
        tls: Tls | None = None,
    ) -> None:
        endpoint = Endpoint.parse(url, {"http": 80, "https": 443}, tls, secure="https", has_query=True)
        self._endpoint = endpoint
        self.reaches = [endpoint.reach]
        options = parse_qs(endpoint.query).keys()
        if options - _OPTIONS or (endpoint.path.endswith("/write") and not options & {"db", "bucket"}):
            fix = f"name db or bucket, and nothing but {', '.join(sorted(_OPTIONS))}"
            raise ConfigError("the options of the URL are not valid", fix=fix, item="url")
        if (password is None) != (endpoint.user is None) or None not in (password, token):
            raise ConfigError(
                "a login needs either a token, or USER@ in the URL with a password", item="password"
            )
        try:
            pairs = (f"{_name(tag)}={_name(text)}" for tag, text in sorted((tags or {}).items()))
            self._series = ",".join((_name(measurement).replace(r"\=", "="), *pairs))
        except Rejected as error:
            raise ConfigError(error.what, item="measurement") from None
        if measurement.startswith("#"):
            raise ConfigError("a line that begins with # is a comment", item="measurement")
        self._token = token
        self._password = password
        self._client: httpx.AsyncClient | None = None

    async def open(self, setup: Setup) -> None:
        """See `Sink.open`."""
        endpoint = self._endpoint
        layout = self._layout = Layout(setup.route.schema, None)
        #: JSON does not distinguish 1 from 1.0, and a field keeps the type of its first value
        self._integers = {
            name
            for name, shape in layout.fields.items()
            if {member.get("type") for member in choices(shape, layout.root)} == {"integer"}
        }
        self._time_field = "time_"
        while self._time_field in layout.fields:
            self._time_field += "_"
        headers = {"Content-Type": "text/plain; charset=utf-8"}
        if self._token is not None:
            headers["Authorization"] = f"Bearer {setup.reveal(self._token)}"
        elif self._password is not None:
            login = base64.b64encode(f"{endpoint.user}:{setup.reveal(self._password)}".encode()).decode()
            headers["Authorization"] = f"Basic {setup.reveal(login)}"
        verify = (
            endpoint.tls.client_context() if endpoint.tls else False
        )  # Without TLS there is nothing to verify.
        self._client = httpx.AsyncClient(headers=headers, verify=verify, trust_env=False, timeout=None)
        # An empty write reveals a wrong address or login immediately.
        # Some servers reject a write without lines.
        await self._post(b"", accepted=_PERMANENT_ERRORS)

    async def _post(self, lines: bytes, accepted: Sequence[int] = ()) -> None:
        assert self._client is not None
        endpoint = self._endpoint
        url = f"{endpoint.scheme}://{endpoint.address}{endpoint.path}?{endpoint.query}".removesuffix("?")
        answer = await self._client.post(url, content=lines)
        if not answer.is_success and answer.status_code not in accepted:
            kind = Rejected if answer.status_code in _PERMANENT_ERRORS else ConnectionError
            raise kind(
                f"{endpoint.address} responded with {answer.status_code}: {answer.text[:ANSWER_CHARS_MAX]}"
            )

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """See `Sink.write`."""
        await self._post("".join(map(self._line, events)).encode())

    def _line(self, event: Event[Any]) -> str:
        row, *further = self._layout.rows(event)
        fields = [
            f"{self._time_field if name == 'time' else _name(name)}={self._field(name, value)}"
            for name, value in row.items()
            if value is not None
        ]
        if further or not fields:
            raise Rejected("a point needs one row with at least one field")
        key = f",key={_name(event.key)}" if event.key else ""
        return f"{self._series}{key} {','.join(fields)} {event.time}\n"

    def _field(self, name: str, value: object) -> str:
        if isinstance(value, bool):
            return "true" if value else "false"
        if isinstance(value, int | float):
            if isinstance(value, float) and not math.isfinite(value):
                raise Rejected(f"the line protocol cannot represent {value}")
            return f"{value}i" if name in self._integers else repr(value)
        text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
        return f'"{text.translate(_IN_TEXTS)}"'

    async def close(self) -> None:
        """See `Sink.close`."""
        if self._client is not None:
            await self._client.aclose()
        self._client = None


def _name(text: str) -> str:
    if not text or not text.isprintable() or "\\" in text:
        raise Rejected(f"the line protocol cannot have {text!r:.80} as a name or a tag")
    return text.translate(_IN_NAMES)
