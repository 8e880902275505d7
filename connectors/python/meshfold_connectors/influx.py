"""An InfluxDB sink that writes the line protocol over HTTP, built on httpx.

It also works with other servers that accept the line protocol, such as Grafana Live.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Final
from urllib.parse import parse_qs

from meshfold_connectors.http_client import HttpClient, HttpLogin, Response, http_endpoint, url_of
from meshfold_connectors.influx_deletes import delete_points
from meshfold_connectors.influx_points import (
    EarlierVersions,
    Point,
    PointEncoder,
    RecentPoints,
    RecentResults,
    escaped,
)
from meshfold_connectors.tls import Tls
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.results import last_updates
from meshfold_core.model.versions import last_versions
from meshfold_core.ports.connectors import Secret, Setup

__all__ = ("Influx",)

#: Status codes that reject the data itself: it is invalid, too large, or conflicts with a field's type.
_PERMANENT_ERRORS: Final = (400, 413, 422)
_TOO_LARGE: Final = 413
_LINES: Final = {"Content-Type": "text/plain; charset=utf-8"}
#: So much of a response is classified.
_RESPONSE_BYTES_MAX: Final = 1 << 16
_OPTIONS: Final = frozenset(("db", "rp", "org", "orgID", "bucket", "consistency"))
_TYPE_CONFLICT: Final = re.compile(
    r'input field "(.{1,1024}?)" on .{0,1024}? is type (\w+), already exists as type (\w+)'
)
#: Responses that concern particular points.
_POINT_ERRORS: Final = re.compile("type conflict|retention|unable to parse|limit exceeded|invalid field")


class Influx:
    """A sink that writes one InfluxDB point for each event.

    Delivery is at least once. A retried write overwrites its own point, so it creates no duplicates.

    A point has the event's time, its device and key as the tags `device` and `key`, and either the field
    `value` or the fields of a record. Nested values and arrays are flattened into fields such as
    `energy.power.0`. A field named `time` is written as `time_`, because InfluxDB would drop it. An event
    without any field is skipped, and counted as `empty`. In tags and names, characters that the line protocol
    cannot escape are percent-encoded:
    a line break becomes `%0A`, and a trailing backslash `%5C`.

    InfluxDB merges points with the same tags and time. An event that would replace one of the last 20,000
    values that the sink has written since its start becomes a dead letter.

    The point of a window result has the boolean field `provisional`, and each update overwrites it. The
    line protocol cannot delete: if an update has other tags or fewer fields, the earlier ones remain. The
    sink then counts it as `stale`, and `meshfold status` shows a warning. The boolean fields `state_partial`
    and `state_early` are true for an incomplete or early result. The integer fields `window_start` and
    `window_end` have the bounds of its window, in ns.

    A replacement overwrites the point of its earlier version. A withdrawal deletes it with InfluxQL, which
    needs the permissions to read and write. If the server refuses that, the point gets the boolean field
    `withdrawn`. It then counts as `stale`, and `meshfold status` warns.


    InfluxDB cannot change the type of a field. If the route's `int` has become a `float`, the values go to
    the field `NAME_float` for as long as the server stores `NAME` as an integer, and `meshfold status` warns.

    Null and NaN are left out. An event becomes a dead letter if it contains an infinity, or if the server
    rejects its point in particular. If the server rejects all points, or stores a declared field with an
    incompatible type, the sink waits.

    Requires the `influx` extra.

    >>> from meshfold.connectors import Influx
    >>> Influx("https://db.local:8086/api/v2/write?org=plant&bucket=line", measurement="load").reaches
    [Reach(effect='connect', target='db.local:8086')]

    :param url: the write endpoint: `/write?db=NAME` for InfluxDB 1, `/api/v2/write?org=NAME&bucket=NAME` for
        later versions, or `/api/live/push/STREAM` for Grafana
    :param measurement: the name of the measurement
    :param tags: additional tags for every point
    :param tag_fields: the fields of the event to write as tags, such as `room` or `device.model`
    :param token: a token to send as a bearer token
    :param password: the password for basic authentication. It requires `USER@` before the host in the URL
    :param tls: the certificates for an `https://` URL
    :param insecure: whether the login may be sent to another machine without TLS
    :param provisional: whether to write provisional results. With False, it writes only final ones
    :raises ConfigError: if an argument is invalid
    """

    connection_settings = ("url", "token", "password", "tls", "insecure")
    example_connection: ClassVar[Mapping[str, object]] = {"url": "http://NAME/write?db=example"}
    batch = 5000
    corrections = True

    def __init__(
        self,
        url: str,
        *,
        measurement: str,
        tags: Mapping[str, str] | None = None,
        tag_fields: Sequence[str] = (),
        token: Secret | None = None,
        password: Secret | None = None,
        tls: Tls | None = None,
        insecure: bool = False,
        provisional: bool = True,
    ) -> None:
        endpoint = http_endpoint(url, tls)
        options = parse_qs(endpoint.query).keys()
        if options - _OPTIONS or (endpoint.path.endswith("/write") and not options & {"db", "bucket"}):
            fix = f"name db or bucket, and nothing but {', '.join(sorted(_OPTIONS))}"
            raise ConfigError("the options of the URL are not valid", fix=fix, item="url")
        if (password is None) != (endpoint.user is None) or None not in (password, token):
            raise ConfigError(
                "a login needs either a token, or USER@ in the URL with a password", item="password"
            )
        self._client = HttpClient(endpoint, HttpLogin(token, password, insecure=insecure), None)
        self.reaches = self._client.reaches
        try:
            pairs = (f"{escaped(tag)}={escaped(text)}" for tag, text in sorted((tags or {}).items()))
            self._series = ",".join((escaped(measurement).replace(r"\=", "="), *pairs))
        except Rejected as error:
            raise ConfigError(error.what, item="measurement") from None
        if measurement.startswith("#"):
            raise ConfigError("a line that begins with # is a comment", item="measurement")
        names = ["key", "time", *(tags or ()), *tag_fields]
        if isinstance(tag_fields, str) or len(set(names)) < len(names):
            raise ConfigError("the names of tags must be unique, and neither key nor time", item="tag_fields")
        self._tag_fields = tag_fields
        self.provisional = provisional
        self._recent = RecentPoints()
        self._results = RecentResults()
        self._versions = EarlierVersions()
        self._last_point: Point | None = None

    async def open(self, setup: Setup) -> None:
        """See `Sink.open`."""
        await self._client.open(setup)
        self._setup = setup
        self._encoder = PointEncoder(setup.route.schema, self._series, self._tag_fields)
        # An empty write reveals a wrong address or login immediately.
        # Some servers reject a write without lines.
        await self._post([])

    async def _post(self, points: Sequence[Point]) -> Response | None:
        """Write points. Return the response if the server rejects the data."""
        lines = "".join(map(Point.line, points)).encode()
        response = await self._client.request("POST", url_of(self._client.endpoint), lines, _LINES)
        if response.is_success:
            return None
        if response.status in _PERMANENT_ERRORS:
            return response
        raise ConfigError(response.summary, fix="check the server, the URL and the login", item="url")

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """See `Sink.write`."""
        outcomes = self._setup.outcomes
        current = [
            event for event in last_updates(last_versions(events)) if not self._results.is_outdated(event)
        ]
        self._recent.begin()
        corrections = outcomes.encode([event for event in current if event.replaces], self._encoder.encode)
        withdrawn = await self._remove_earlier(corrections)
        current = [event for event in current if not event.withdrawn]
        encoded = outcomes.encode(current, self._point_of)
        points = [point for _, point in encoded if point.fields]
        # A later point with the same tags and time takes precedence.
        if (withdrawn or points) and (response := await self._post([*withdrawn, *points])):
            text = response.body[:_RESPONSE_BYTES_MAX].decode(errors="replace").replace('\\"', '"')
            if self._widen(text):
                return await self.write(events, offset)
            raise await self._classify(response, text, self._last_point or (points or withdrawn)[-1])
        self._recent.commit()
        self._setup.counters["empty"] += len(encoded) - len(points)
        self._last_point = points[-1] if points else self._last_point
        self._report_stale(encoded)
        for event, point in encoded:
            if point.fields and not event.provisional:
                self._versions.add(event, self._encoder.unflagged(point))
            outcomes.written(event)
        outcomes.raise_if_rejected(events)

    def _point_of(self, event: Event[Any]) -> Point:
        point = self._encoder.encode(event)
        # These are meant to overwrite an earlier point.
        replaces = (
            event.is_correction
            or Taint.STATE_RECOMPUTED in event.taints
            or self._versions.is_withdrawn(point)
        )
        if replaces and point.fields:
            point = self._encoder.flagged(point, is_withdrawn=False)
        if not event.provisional and not self._recent.add(point, replaces=replaces):
            raise Rejected(
                f"it would overwrite another event with the same time in {point.series:.100};"
                " give each reading its own key or time, or set tag_fields"
            )
        return point

    async def _remove_earlier(self, corrections: Sequence[tuple[Event[Any], Point]]) -> list[Point]:
        """Delete the earlier versions that the new points do not overwrite.

        If the server does not allow that, return the points that mark them instead.
        """
        remaining: list[Point] = []
        for event, point in corrections:
            known = self._versions.point_of(event)
            if known is None and self._tag_fields:
                self._report_remaining([point], "their tags are not known any more")
            elif not self._versions.is_of_other(event, known or point) and not (
                self._encoder.has_all_fields(point) if known is None else point.overwrites(known)
            ):
                remaining.append(known or point)
        reason = await delete_points(self._client, remaining) if remaining else ""
        for point in remaining:
            self._versions.withdraw(point)
        if not reason:
            return []
        self._report_remaining(remaining, f"it cannot delete them: {reason}")
        return [self._encoder.flagged(point._replace(fields={}), is_withdrawn=True) for point in remaining]

    def _report_remaining(self, points: Sequence[Point], reason: str) -> None:
        counters = self._setup.counters
        counters["stale"] += len(points)
        self._setup.problems.report(
            "corrections",
            f"corrected values may remain, such as in {points[-1].series:.100} at {points[-1].time_ns},"
            f" because {reason}",
            fix="exclude the points with the field `withdrawn`, or delete them and rewind the sink",
            severity="warning",
        )

    def _report_stale(self, written: Sequence[tuple[Event[Any], Point]]) -> None:
        results = ((event, point) for event, point in written if event.result_id is not None)
        if stale := [earlier for result in results if (earlier := self._results.add(*result))]:
            counters = self._setup.counters
            counters["stale"] += len(stale)
            self._setup.problems.report(
                "stale",
                "provisional points that remain, because their update has other tags or fewer fields:"
                f" {counters['stale']}, the latest in {stale[-1].series:.100}",
                fix="give all updates of a result the same tags and fields, or set `provisional` to false",
                severity="warning",
            )

    def _widen(self, reason: str) -> bool:
        """Resolve a type conflict of a declared field, and return whether there was one.

        :raises ConfigError: if the stored type cannot hold the field's values
        """
        conflict = _TYPE_CONFLICT.search(reason)
        if conflict is None or self._encoder.declared_type(conflict[1]) is None:
            return False
        name, written, stored = conflict.groups()
        encoder = self._encoder
        if (written, stored) == ("float", "integer") and name not in encoder.renamed:
            encoder.renamed[name] = renamed = f"{name}_float"
            text = f"InfluxDB stores the field {name} as an integer, so its floats go to the field {renamed}"
            fix = "query both fields, or set another `measurement`"
            self._setup.problems.report(f"field {name}", text, fix=fix, severity="warning")
            return True
        if (written, stored) != ("integer", "float") or name in encoder.widened:
            raise ConfigError(
                f"InfluxDB stores the field {name} as {stored}, which conflicts with the route's {written}",
                fix="set another `measurement`, because InfluxDB cannot change the type of a field",
                item="measurement",
            )
        encoder.widened.add(name)
        return True

    async def _classify(self, response: Response, text: str, control: Point) -> Exception:
        """Return `Rejected` if the server blames particular points, or still accepts the control point."""
        reason = response.summary.replace('\\"', '"')
        if response.status == _TOO_LARGE or _POINT_ERRORS.search(text) or not await self._post([control]):
            return Rejected(reason)
        return ConfigError(f"no point is accepted: {reason}", fix="check the server's log", item="url")

    async def close(self) -> None:
        """See `Sink.close`."""
        await self._client.close()
