"""Builds HTTP requests for one operation of an OpenAPI 3 document.

Event values are untrusted, so they can never alter the path or set reserved headers.
"""

import base64
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote, quote_plus, urlencode

import msgspec

__all__ = ("Operation", "Request", "without_secret")

_METHODS: Final = ("get", "put", "post", "delete", "options", "head", "patch")
_REFERENCES_MAX: Final = 32
#: Headers that an event never sets, even if the document names them.
_RESERVED: Final = ("host", "authorization", "content-length", "transfer-encoding", "connection", "cookie")
_KEY_PLACES: Final = ("query", "header", "cookie")
_FORM: Final = "application/x-www-form-urlencoded"
_SEPARATORS: Final = {"spaceDelimited": " ", "pipeDelimited": "|"}


@dataclass(slots=True)
class Request:
    """A request. Its path is quoted."""

    path: str
    query: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])
    headers: dict[str, str] = field(default_factory=dict[str, str])
    body: bytes | None = None


def _text(value: object) -> str:
    if isinstance(value, bool | int | float):
        return msgspec.json.encode(value).decode()
    if not isinstance(value, str):
        raise TypeError(f"a parameter cannot be a {type(value).__name__}")
    return value


class Operation:
    """The operation with an `operationId`, or with a name such as `GET /orders/{id}`.

    :raises LookupError: if there is none. It may also raise `TypeError`,
        `ValueError` or `AttributeError` for a wrong document
    """

    def __init__(self, document: dict[str, Any], name: str) -> None:
        self._document = document
        operations = {
            key: (path, method, item)
            for path, given in document["paths"].items()
            for item in [self._resolved(given)]
            for method in _METHODS
            if method in item
            for key in (item[method].get("operationId"), f"{method.upper()} {path}")
        }
        if name not in operations:
            raise LookupError(
                f"it has no operation {name}; its operations are {', '.join(filter(None, operations)):.300}"
            )
        self._path, method, item = operations[name]
        if not self._path.startswith("/"):
            raise ValueError(f"the path {self._path} does not begin with /")
        operation = item[method]
        self.method: str = method.upper()
        parameters = map(self._resolved, (*item.get("parameters", ()), *operation.get("parameters", ())))
        self._parameters = {
            entry["name"]: entry
            for entry in parameters
            if entry["in"] != "header" or entry["name"].lower() not in _RESERVED
        }
        self._body = self._resolved(operation.get("requestBody", {}))
        server: Any = (
            operation.get("servers") or item.get("servers") or document.get("servers") or [{"url": ""}]
        )[0]
        self.server: str = re.sub(
            r"{(.*?)}", lambda name: server["variables"][name[1]]["default"], server["url"]
        )
        schemes = document.get("components", {}).get("securitySchemes", {})
        choices = operation.get("security", document.get("security", ()))
        #: how the secret is sent. None: the operation has no login that needs just one
        self.login = next(
            (self._resolved(schemes[next(iter(entry))]) for entry in choices if len(entry) == 1), None
        )
        if self.login and self.login["type"] == "apiKey" and self.login["in"] not in _KEY_PLACES:
            raise ValueError(f"a key cannot be in the {self.login['in']}")
        self.needs_login = bool(choices) and all(choices)

    def _resolved(self, node: dict[str, Any]) -> dict[str, Any]:
        for _ in range(_REFERENCES_MAX):
            if "$ref" not in node:
                return node
            first, *steps = node["$ref"].split("/")
            if first != "#":
                raise ValueError(f"{node['$ref']} is in another document; bundle them into one")
            node = self._document
            for step in steps:
                node = node[step.replace("~1", "/").replace("~0", "~")]
        raise ValueError("its references form a cycle")

    def request(self, values: Mapping[str, Any], secret: str | None) -> Request:
        """Build the request from the parameters and the `body` in `values`.

        :raises ValueError, TypeError: if the values do not match the operation
        """
        known = {*self._parameters, *(["body"] if self._body else [])}
        required = [
            name for name, entry in self._parameters.items() if entry.get("required") or entry["in"] == "path"
        ]
        required += ["body"] if self._body.get("required") else []
        if unknown := sorted(values.keys() - known):
            raise ValueError(
                f"the operation has no parameter {unknown[0]:.100};"
                f" its parameters are {', '.join(sorted(known))}"
            )
        if absent := [name for name in required if values.get(name) is None]:
            raise ValueError(f"the operation needs {', '.join(absent)}")
        request = Request(self._path)
        for name, parameter in self._parameters.items():
            if values.get(name) is not None:
                _put(request, parameter, values[name])
        if self._body and values.get("body") is not None:
            self._put_body(request, values["body"])
        if secret is not None and self.login is not None:
            _put_secret(request, self.login, secret)
        return request

    def _put_body(self, request: Request, body: Any) -> None:
        types = list(self._body.get("content", ())) or ["application/json"]
        kind = request.headers["content-type"] = next(
            (entry for entry in types if entry.endswith("json")), types[0]
        )
        if kind.endswith("json"):
            request.body = msgspec.json.encode(body)
        elif kind == _FORM and isinstance(body, dict):
            request.body = urlencode({name: _text(value) for name, value in body.items()}).encode()
        elif isinstance(body, str) and not kind.startswith("multipart/"):
            request.body = body.encode()
        else:
            raise ValueError(f"this body cannot be sent as {kind}")


def _put(request: Request, parameter: Mapping[str, Any], value: Any) -> None:
    name = parameter["name"]
    style = parameter.get("style", "form")
    if parameter["in"] == "query" and isinstance(value, dict) and style == "deepObject":
        request.query += [(f"{name}[{key}]", _text(item)) for key, item in value.items()]
        return
    texts = [_text(item) for item in value] if isinstance(value, list) else [_text(value)]
    joined = _SEPARATORS.get(style, ",").join(texts)
    if parameter["in"] == "query":
        request.query += [
            (name, text) for text in (texts if parameter.get("explode", style == "form") else [joined])
        ]
    elif parameter["in"] == "path":
        # Some servers unquote a path before they resolve its dots.
        if {"", ".", ".."} & set(re.split(r"[/\\]", joined)):
            raise ValueError(f"{name} cannot be {joined!r:.100} in a path")
        request.path = request.path.replace(f"{{{name}}}", quote(joined, safe=","))
    elif parameter["in"] == "cookie":
        others = request.headers.get("cookie")
        request.headers["cookie"] = f"{f'{others}; ' if others else ''}{name}={quote(joined, safe='')}"
    elif joined.isascii() and joined.isprintable() and joined == joined.strip():
        request.headers[name.lower()] = joined
    else:
        raise ValueError(f"the header {name} has a space at one end, or a character that HTTP does not allow")


def without_secret(data: bytes, secret: str | None) -> bytes:
    """Replace the secret with `***` in a response, in its plain, URL, JSON and base64 encodings."""
    if not secret:
        return data
    in_json = msgspec.json.encode(secret).decode()[1:-1]
    in_login = base64.b64encode(secret.encode()).decode()
    forms = {
        secret,
        quote(secret, safe=""),
        quote_plus(secret),
        in_json,
        in_json.replace("/", "\\/"),
        in_login,
    }
    for form in sorted(forms, key=len, reverse=True):
        data = data.replace(form.encode(), b"***")
    return data


def _put_secret(request: Request, login: Mapping[str, Any], secret: str) -> None:
    if login["type"] == "apiKey":
        request.query = [pair for pair in request.query if pair[0] != login["name"]]
        _put(request, login, secret)
    elif login.get("scheme", "").lower() == "basic":
        request.headers["authorization"] = f"Basic {base64.b64encode(secret.encode()).decode()}"
    else:
        _put(request, {"in": "header", "name": "authorization"}, f"Bearer {secret}")
