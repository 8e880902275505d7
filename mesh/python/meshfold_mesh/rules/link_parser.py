"""Parses the tables of `[links]`."""

import re
from collections.abc import Callable
from typing import Any, Final

from meshfold_core.errors import ConfigError
from meshfold_core.model.address import check_site
from meshfold_mesh.base.durations import parse_duration
from meshfold_mesh.base.sizes import parse_size
from meshfold_mesh.protocol.link_table import LinkTable
from meshfold_mesh.protocol.store import SIZE_BYTES_MAX, SIZE_BYTES_MIN, Retention
from meshfold_mesh.rules.document import Document
from meshfold_mesh.rules.lines import Place
from meshfold_mesh.rules.links import link_pattern
from meshfold_mesh.rules.verbs import CALLS, REQUESTS, full_pattern

__all__ = ("parse_link",)

_PERIODS_S: Final = {"s": 1, "minute": 60, "hour": 3600, "day": 86_400, "week": 604_800}
_ROUTE_KEYS: Final = ("sends", "accepts", "payloads", "priority", "newest_first", "metadata_first")
_FLAG_KEYS: Final = ("blind",)
INTERVAL_S_MIN: Final = 0.05
INTERVAL_S_MAX: Final = 3600
TIME_S_MAX: Final = 100 * 366 * 86_400.0


def _matching(pattern: str, what: str, fix: str) -> Callable[[str], str]:
    def check(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ConfigError(f"{text!r} is not {what}", fix=fix, item=text)
        return text

    return check


def _budget(text: str) -> tuple[int, int]:
    size, _, period = text.partition("/")
    if period not in _PERIODS_S or parse_size(size) < 1:
        raise ConfigError(f"{text!r} is not a budget", fix=f"write SIZE/{'|'.join(_PERIODS_S)}", item=text)
    return parse_size(size), _PERIODS_S[period]


def _interval_s(text: str) -> float:
    seconds = parse_duration(text, "interval", most_s=INTERVAL_S_MAX)
    if seconds < INTERVAL_S_MIN:
        raise ConfigError(f"the interval must be at least {INTERVAL_S_MIN} s", item="interval")
    return seconds


def _retention_bytes(text: str) -> int:
    if not SIZE_BYTES_MIN <= parse_size(text) <= SIZE_BYTES_MAX:
        raise ConfigError(
            "a link must retain at least 1MiB of each route, and at most 1024TiB", item="retention_bytes"
        )
    return parse_size(text)


def _copy_retention(text: str) -> Retention:
    age_s = None if text == "forever" else parse_duration(text, "copy_retention", most_s=TIME_S_MAX)
    return Retention(age_s, SIZE_BYTES_MAX)


def _route(text: str) -> str:
    if text == ">":
        return text
    return full_pattern(text) if "." in text and "/" not in text else link_pattern(text)


_site_name: Final = _matching(
    r"[a-z0-9*-]{1,32}", "a site's name", "use a-z, 0-9 and -, and * for any of them"
)
_fingerprint: Final = _matching(r"[0-9a-f]{32}", "a fingerprint", "`meshfold link ls` at that site shows it")
#: The keys with string values, each with its field and its parser.
_TEXT_KEYS: Final[dict[str, tuple[str, Callable[[str], object]]]] = {
    "relay": (
        "relay",
        _matching(
            r"((nats|tls|wss?)://[^\s,@]{1,400},?){1,8}",
            "the URL of a relay",
            "write nats://HOST:PORT or wss://HOST; its login belongs in the environment of `link run`",
        ),
    ),
    "listen": ("listen", _matching(r"\S{1,200}:\d{1,5}", "an address", "write HOST:PORT")),
    "store": ("store_bytes", parse_size),
    "offline_max": ("offline_max_s", lambda text: parse_duration(text, "offline_max", most_s=TIME_S_MAX)),
    "budget": ("budget", _budget),
    "retention": ("retention_s", lambda text: parse_duration(text, "retention", most_s=TIME_S_MAX)),
    "retention_bytes": ("retention_bytes", _retention_bytes),
    "copy_retention": ("copy_retention", _copy_retention),
    "interval": ("interval_s", _interval_s),
}


def parse_link(document: Document, name: str, value: object) -> LinkTable:
    """Parse one table. Raises the same errors as `parse_rules`."""
    place = ("links", name)
    with document.at(place):
        check_site(name)
    table = document.table(
        place, value, ("sites", "serves", "origins", "budgets", *_ROUTE_KEYS, *_FLAG_KEYS, *_TEXT_KEYS)
    )

    def text(at: Place, given: object, read: Callable[[str], Any]) -> Any:
        typed = document.typed(at, given, str)
        with document.at(at):
            return read(typed)

    def texts(key: str, read: Callable[[str], str], default: tuple[str, ...] = ()) -> tuple[str, ...]:
        items = document.items((*place, key), table.get(key, list(default)))
        return tuple(text(at, item, read) for at, item in items)

    fields: dict[str, Any] = {key: texts(key, _route) for key in _ROUTE_KEYS if key in table}
    fields |= {key: document.typed((*place, key), table[key], bool) for key in _FLAG_KEYS if key in table}
    fields |= {
        field: text((*place, key), table[key], read)
        for key, (field, read) in _TEXT_KEYS.items()
        if key in table
    }
    for key in ("sends", "payloads"):
        fields[key] = tuple(
            link_pattern(">") if pattern == ">" else pattern for pattern in fields.get(key, ())
        )
    origins = document.table((*place, "origins"), table.get("origins", {}))
    link = LinkTable(
        name=name,
        sites=texts("sites", _site_name, (name,)),
        serves=(
            *texts("serves", lambda route: link_pattern(route, REQUESTS)),
            *texts("serves", lambda route: link_pattern(route, CALLS)),
        ),
        origins={
            text((*place, "origins"), origin, check_site): text((*place, "origins"), given, _fingerprint)
            for origin, given in origins.items()
        },
        **fields,
    )
    if link.blind and link.payloads:
        raise document.error((*place, "blind"), "a blind link cannot send payloads")
    return link
