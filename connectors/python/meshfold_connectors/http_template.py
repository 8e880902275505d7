"""Fills the placeholders in the URL and the body of a request. A value cannot change their structure."""

import html
import json
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Final, TypeAlias
from urllib.parse import quote

from meshfold_core.errors import ConfigError

__all__ = ("RequestTemplate",)

#: The value of each placeholder. Times are in ns.
_Values: TypeAlias = Mapping[str, str | int | None]

_PLACEHOLDER: Final = re.compile(r"\{(cursor|page|poll_time|last_poll_time)(?::([^{}]*))?\}")
_JSON_PART: Final = re.compile(rf'"(?:[^"\\]|\\.)*"|{_PLACEHOLDER.pattern}')
_JSON_NUMBER: Final = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d+)?", re.ASCII)
_UNITS_NS: Final = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}


class RequestTemplate:
    """The URL and the body of an `HttpSource`.

    :raises ConfigError: if a placeholder is in the host, or has an invalid format
    """

    def __init__(self, url: str, body: str | None, content_type: str) -> None:
        self._path, _, self._query = url.partition("?")
        self._body = body
        self._content_type = content_type.lower()
        if "{" in self._path.split("/")[2]:
            raise ConfigError("the host cannot have a placeholder", item="url")
        placeholders: list[tuple[str, str]] = _PLACEHOLDER.findall(f"{url} {body}")
        for name, form in placeholders:
            if form and not (name.endswith("time") and (form in _UNITS_NS or "%" in form)):
                fix = "only a time has a format, which is s, ms, us, ns or a strftime pattern"
                raise ConfigError(f"{{{name}:{form:.40}}} is not a placeholder", fix=fix, item="url")
        #: the placeholders that are used
        self.names = frozenset(name for name, _ in placeholders)

    def url(self, values: _Values) -> str:
        """Return the URL. Raises `ConfigError` if a value would lead to another folder."""
        path = _filled(self._path, values, _quoted)
        if path != self._path and not {".", ".."}.isdisjoint(path.split("/")):
            raise ConfigError("the cursor or the page cannot be a part of the path", item="url")
        return f"{path}?{_form(self._query, values)}".removesuffix("?")

    def body(self, values: _Values) -> bytes | None:
        """Return the body."""
        if self._body is None:
            return None
        if "json" in self._content_type or "graphql" in self._content_type:
            return _JSON_PART.sub(lambda part: _json(part[0], values), self._body).encode()
        if "urlencoded" in self._content_type:
            return _form(self._body, values).encode()
        return _filled(self._body, values, html.escape if "xml" in self._content_type else str).encode()


def _text(placeholder: re.Match[str], values: _Values) -> str:
    value = values[placeholder[1]]
    form = placeholder[2]
    if not isinstance(value, int):
        return value or ""
    if form in _UNITS_NS:
        return str(value // _UNITS_NS[form])
    time = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=value // 1000)
    return time.strftime(form) if form else time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _filled(text: str, values: _Values, escape: Callable[[str], str]) -> str:
    return _PLACEHOLDER.sub(lambda placeholder: escape(_text(placeholder, values)), text)


def _quoted(text: str) -> str:
    return quote(text, safe="")


def _is_unset(text: str, values: _Values) -> bool:
    placeholder = _PLACEHOLDER.fullmatch(text)
    return placeholder is not None and values[placeholder[1]] is None


def _form(text: str, values: _Values) -> str:
    parameters = (part for part in text.split("&") if not _is_unset(part.partition("=")[2], values))
    return _filled("&".join(parameters), values, _quoted)


def _json(part: str, values: _Values) -> str:
    """Fill a JSON string, or a placeholder outside of one."""
    if _is_unset(part.strip('"'), values):
        return "null"
    if part.startswith('"'):
        return _filled(part, values, lambda text: json.dumps(text)[1:-1])
    return _filled(part, values, lambda text: text if _JSON_NUMBER.fullmatch(text) else json.dumps(text))
