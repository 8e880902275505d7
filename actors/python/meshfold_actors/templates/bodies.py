"""Conversion between HTTP bodies and headers and the values of events."""

import base64
import contextlib
import re
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

import msgspec

from meshfold_core.http_parsing import charset_of
from meshfold_core.text import decode_text
from meshfold_native import check_json

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from meshfold_core.model.event import Event

__all__ = ("JSON", "body_of", "fill_url", "headers_to_send", "read_body", "read_headers")

JSON: Final = "application/json"
_NAME: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_VALUE: Final = re.compile(r"[\t\x20-\x7e\xa0-\xff]*")
#: Headers that say where a message ends or whom it is for. The templates set them.
_OWN: Final = ("content-length", "transfer-encoding", "connection", "host")


def body_of(event: Event[Any]) -> tuple[bytes, str]:
    """Return the value of an event as bytes, and their content type. Values other than bytes and strings are
    encoded as JSON.
    """
    value = event.value
    schema = event.route.schema
    if isinstance(value, bytes):
        return value, "application/octet-stream"
    if isinstance(value, str):
        return value.encode(), "text/plain; charset=utf-8"
    return schema.encode(value) if schema.kind == "json" else msgspec.json.encode(schema.plain(value)), JSON


def fill_url(url: str, event: Callable[[], Event[Any]]) -> str:
    """Return a URL with the quoted fields of an event in place of each `{name}`.

    :raises ValueError: if a field is missing, is not a string, number or bool, or would lead to another path
    """
    query_at = url.find("?") if "?" in url else len(url)

    def filled(place: re.Match[str]) -> str:
        plain = event().route.schema.plain(event().value)
        value = (plain if isinstance(plain, dict) else {"value": plain}).get(place[1])
        if not isinstance(value, str | int | float):
            raise ValueError(f"the URL needs the field {place[1]} as a string, a number or a bool")  # noqa: TRY004
        text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
        # Some servers unquote a path before they resolve its dots.
        if place.start() < query_at and {"", ".", ".."} & set(re.split(r"[/\\]", text)):
            raise ValueError(f"{place[1]} cannot be {text!r:.100} in a path")
        return quote(text, safe="")

    return re.sub(r"{(\w+)}", filled, url)


def read_body(data: bytes, content_type: str, *, strict: bool) -> Any:
    """Return a body as JSON if its content type says so, or as a string, or else as `{"base64": ...}`.

    :raises ValueError: if it does not have the charset that it states. With `strict`, also if it should be
        JSON and is not
    """
    content_type = content_type.partition(",")[0].lower().replace("\t", " ")
    if data and content_type.partition(";")[0].rstrip().endswith(("/json", "+json")):
        with contextlib.suppress(*(() if strict else (ValueError,))):
            # As a field of an event, the body is one level deeper.
            check_json(b"[%b]" % data)
            return msgspec.json.decode(data)
    if (charset := charset_of(content_type)) != "utf-8":
        try:
            return decode_text(data, charset)
        except LookupError as error:
            raise ValueError(str(error)) from None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def read_headers(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return headers by their names in lower case. Repeated ones are joined by commas."""
    values: dict[str, list[str]] = {}
    for name, value in pairs:
        values.setdefault(name.lower(), []).append(value)
    return {name: ", ".join(repeated) for name, repeated in values.items()}


def headers_to_send(given: object) -> dict[str, str]:
    """Return headers by their names in lower case, without those that the templates set.

    :raises ValueError: if they are not an object of strings, or one could break the message
    """
    headers = msgspec.convert(msgspec.to_builtins(given), dict[str, str])
    for name, value in headers.items():
        if not _NAME.fullmatch(name) or not _VALUE.fullmatch(value):
            raise ValueError(f"the header {name!r:.100} has a character that HTTP does not allow")
    # h11 rejects spaces around a value, with an error that would show a login.
    return {name.lower(): value.strip(" \t") for name, value in headers.items() if name.lower() not in _OWN}
