"""The TOML writer for networks, with one table for each actor and one line for each connection.

General-purpose TOML writers move nested tables after other values, which would change order-sensitive
settings such as `cases`.
"""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

__all__ = ("write_toml",)


def write_toml(document: Mapping[str, Any]) -> str:
    """Return the text of a document that contains only what TOML can express."""
    return "".join(f"{line}\n" for line in _network(document, ""))


def _network(network: Mapping[str, Any], path: str) -> Iterator[str]:
    for key, value in network.items():
        if isinstance(value, list):
            yield from (f"{key} = [", *(f"  {_value(item)}," for item in value), "]")
        elif not isinstance(value, dict):
            yield _pair(key, value)
    for key, value in network.items():
        if isinstance(value, dict) and key != "actors":
            yield from (f"\n[{path}{key}]", *(_pair(*item) for item in value.items()))
    for name, actor in network.get("actors", {}).items():
        table = f"{path}actors.{_key(name)}"
        yield from (f"\n[{table}]", *(_pair(key, value) for key, value in actor.items() if key != "network"))
        if "network" in actor:
            yield from (f"\n[{table}.network]", *_network(actor["network"], f"{table}.network."))


def _pair(key: str, value: Any) -> str:
    return f"{_key(key)} = {_value(value)}"


def _key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else _value(key)


def _value(value: Any) -> str:
    if isinstance(value, dict):
        return f"{{ {', '.join(_pair(*item) for item in value.items())} }}" if value else "{}"
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    if isinstance(value, float):
        return repr(value)
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
