"""Deletes single points with InfluxQL, which InfluxDB 1 and 2 accept. The line protocol cannot delete."""

import re
from collections.abc import Sequence
from typing import Final
from urllib.parse import parse_qs, urlencode

import msgspec

from meshfold_connectors.http_client import HttpClient, url_of
from meshfold_connectors.influx_points import Point

__all__ = ("delete_points",)

_FORM: Final = {"Content-Type": "application/x-www-form-urlencoded"}
_WRITE_PATH: Final = re.compile(r"(/api/v2)?/write$")


class _Series(msgspec.Struct):
    values: list[tuple[str]] = []


class _Result(msgspec.Struct):
    series: list[_Series] = []
    error: str = ""


class _Response(msgspec.Struct):
    results: list[_Result]


def _quoted(text: str, quote: str) -> str:
    return quote + text.replace("\\", "\\\\").replace(quote, f"\\{quote}") + quote


def _split(text: str, separator: str) -> list[str]:
    return re.split(rf"(?<!\\){separator}", text)


def _unescaped(text: str) -> str:
    return re.sub(r"\\([,= ])", r"\1", text)


def _measurement_of(point: Point) -> str:
    return _quoted(_unescaped(_split(point.series, ",")[0]), '"')


def _statement(point: Point, names: Sequence[str]) -> str:
    """The tags that the point lacks must be empty, or the statement would delete other points too."""
    pairs = (map(_unescaped, _split(pair, "=")) for pair in _split(point.series, ",")[1:])
    tags = dict.fromkeys(names, "") | {name: text for name, text in pairs}  # noqa: C416 - they are no tuples
    conditions = "".join(f" AND {_quoted(name, '"')} = {_quoted(text, "'")}" for name, text in tags.items())
    return f"DELETE FROM {_measurement_of(point)} WHERE time = {point.time_ns}{conditions}"


async def _query(client: HttpClient, statements: Sequence[str]) -> list[_Result] | str:
    """Return the results, or why there are none."""
    url, has_path = _WRITE_PATH.subn("/query", url_of(client.endpoint).partition("?")[0])
    if not has_path:
        return "the URL is not that of a database"
    options = parse_qs(client.endpoint.query)
    database = options["db"][0] if "db" in options else options["bucket"][0].partition("/")[0]
    body = urlencode({"q": ";".join(statements)}).encode()
    response = await client.request("POST", f"{url}?{urlencode({'db': database})}", body, _FORM)
    try:
        results = msgspec.json.decode(response.body, type=_Response).results if response.is_success else []
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        results = []
    errors = [f"{result.error:.200}" for result in results if result.error]
    return errors[0] if errors else results if len(results) == len(statements) else response.summary


async def delete_points(client: HttpClient, points: Sequence[Point]) -> str:
    """Delete points of one measurement. Return why the server has not done so, or an empty string.

    It raises the errors of `HttpClient.request`.
    """
    listed = await _query(client, [f"SHOW TAG KEYS FROM {_measurement_of(points[0])}"])
    if isinstance(listed, str):
        return listed
    names = [name for series in listed[0].series for (name,) in series.values]
    deleted = await _query(client, [_statement(point, names) for point in points])
    return deleted if isinstance(deleted, str) else ""
