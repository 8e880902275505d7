"""Templates that create and convert values: constants, strings and JSON."""

import functools
import json
import re
import zlib
from typing import Any, Final, Literal

from meshfold_actors.ports import CAPACITY_EVENTS
from meshfold_actors.templates.entry import Seconds
from meshfold_actors.templates.native import native
from meshfold_actors.templates.program import (
    Program,
    call,
    data,
    formulas,
    record,
    require,
)
from meshfold_core.durations import positive_ns
from meshfold_core.model.arguments import reject_unused
from meshfold_core.operators.expression_form import DEPTH_MAX
from meshfold_core.operators.expression_text import select
from meshfold_core.operators.expressions import (
    Expr,
    expression,
    value,
)
from meshfold_core.operators.message_fields import MessageFields

__all__ = ()

#: A step of a path: `.name` or `[index]`.
_STEP: Final = re.compile(r"\.([^.\[\]]+)|\[(-?[0-9]{1,18})\]")
_PLACEHOLDER: Final = re.compile(r"\{value((?:[.\[][^{}]*)?)\}")
_WORDS: Final[dict[type, str]] = {
    bool: "bool",
    int: "int",
    float: "float",
    str: "text",
    bytes: "bytes",
    list: "list",
    dict: "object",
}


def _steps(path: str) -> list[str | int]:
    """Return the names and indexes of a path such as `a.b[0].c`."""
    dotted = path if path[:1] in ("", ".", "[") else f".{path}"
    steps = _STEP.findall(dotted)
    require(
        not _STEP.sub("", dotted) and len(steps) < DEPTH_MAX, f"{path!r:.100} is not a path", "write a.b[0].c"
    )
    return [name or int(index) for name, index in steps]


def _at(whole: Expr, steps: list[str | int]) -> Expr:
    return Expr(functools.reduce(select, steps, whole.form))


def _with_field(steps: list[str | int], new: Expr) -> Expr:
    """Return the value with a field set. Objects on the way are made if they are missing."""
    require(steps and all(isinstance(step, str) for step in steps), "set needs a path of names", "write a.b")
    for depth, name in reversed([*enumerate(steps)]):
        owner = _at(value, steps[:depth])
        new = call("merge", call("coalesce", owner, record({})), record({str(name): new}))
    return new


def _filled(template: str) -> Expr:
    parts = _PLACEHOLDER.split(template)
    texts = (call("required", _at(value, _steps(part))) if at % 2 else part for at, part in enumerate(parts))
    return call("concat", call("list", *texts))


@native("trigger pulse", "out value", state=(), value={"mode": "eco"})
def constant(value_: Any, once: bool = True) -> Program:
    """Emits a constant on the first trigger, or on every trigger if `once` is false.

    The value can be bytes, a dataclass, or any JSON value. If nothing is connected to `trigger`, the value is
    emitted at startup. After a restart, it is emitted again only if it has changed.
    """
    outputs = {"out": _WORDS.get(type(value_), "value")}
    return formulas(
        data(value_),
        settings={
            "once": once,
            "version": zlib.crc32(json.dumps(value_, sort_keys=True, default=repr).encode()),
        },
        unwired={"at_start": True},
        outputs=outputs,
    )


@native("in value or bytes", "out value", do="template", template="{value.name} has {value.temp} degrees")
def convert(
    do: Literal["upper", "lower", "to_json", "from_json", "field", "set", "template"],
    path: str = "",
    value_: Any = None,
    template: str | None = None,
) -> Program:
    """Converts a value.

    - `upper` and `lower` change the case of a string.
    - `to_json` serializes the value, and `from_json` parses a string. Invalid JSON is a failure.
    - `field` extracts the value at `path`, and `set` stores `value` there.
    - `template` substitutes `{value}` and `{value.name}` in the string `template`. Other braces are left
      unchanged.
    """
    reject_unused(
        f"the conversion {do}",
        "another `do`",
        path=bool(path) and do not in ("field", "set"),
        value=value_ is not None and do != "set",
        template=template is not None and do != "template",
    )
    if do == "set":
        return formulas(_with_field(_steps(path), data(value_)), outputs={"out": "object"})
    if do == "field":
        require(path, "field needs a path", "write a.b[0].c")
        return formulas(_at(value, _steps(path)))
    require(do != "template" or template is not None, "the template is missing", "pass it as template=")
    result = _filled(template or "") if do == "template" else call(do, value)
    return formulas(result, outputs={"out": "value" if do == "from_json" else "text"})


@native("in text or bytes", "out value", path="readings[0].temp")
def parse_json(path: str | None = None) -> Program:
    """Parses JSON, and emits the result or the value at `path`.

    Invalid JSON, duplicate keys and a missing path are failures.
    """
    return formulas(_at(call("from_json", value), _steps(path or "")))


@native(
    "in value or bytes", "out value, skipped text", fields={"each": "sensors", "key": "id", "value": "temp"}
)
def decode(
    fields: dict[str, Any] | None = None, ahead_max: Seconds = 60.0, behind_max: Seconds = 315_360_000.0
) -> Program:
    """Decodes a message into readings, with the same `fields` and conversions as a source.

    For a request of `http_listen` or a response of `http_request`, the message is the body. The topic and the
    default key are the path of a request, and otherwise the key of the event. `skipped` receives the reason
    for each item that is filtered out or invalid, and for each dropped field. A malformed message is a
    failure, as is a time that differs from that of the event by more than `ahead_max` or `behind_max`.
    A response with a status of 300 or above is a failure, too, and gives no reading.
    """
    is_http = "exists(body) and exists(headers)"
    body = "from_base64(body.base64) if exists(body.base64) and length(body) == 1 else body"
    is_error = f"{is_http} and exists(status) and status >= 300"
    settings = {
        "decoder": MessageFields(fields or {}, "/").settings,
        "failure": expression(f"'the response has the status ' + to_text(status) if {is_error} else None"),
        "payload": expression(f"({body}) if {is_http} else value"),
        "topic": expression(f"path[1:] if {is_http} and exists(path) else key"),
        "headers": expression(f"headers if {is_http} else {{}}"),
        "ahead_max": positive_ns(ahead_max, "ahead_max"),
        "behind_max": positive_ns(behind_max, "behind_max"),
    }
    return Program("decode", settings, window=CAPACITY_EVENTS)


@native("in text", "matched bool, matches list, groups object", pattern="(?P<code>E[0-9]+)")
def match(pattern: str, all_: bool = False) -> Program:
    """Searches a string for the first match of a regular expression, or with `all` for up to 65,536.

    Each match is `{text, start, end, groups}`, with positions in characters. `groups` receives the groups of
    the first match, by name or number. Searches run in linear time, so backreferences and lookaround are not
    supported.
    """
    return Program("match", {"pattern": pattern, "all": all_})
