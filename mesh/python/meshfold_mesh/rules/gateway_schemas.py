"""The schemas with which the gateway files of the rules publish on their routes.

Only gateways validate these files, so whatever cannot be read here is omitted.
"""

import contextlib
import json
import re
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Any, Final

import msgspec

from meshfold_core.model.address import Address, is_placeholder
from meshfold_core.toml import parse_toml
from meshfold_mesh.protocol.declarations import SchemaNotation
from meshfold_mesh.rules.gateways import VARIABLE_NAME
from meshfold_mesh.rules.roles import MeshRules
from meshfold_mesh.rules.verbs import SELF

__all__ = ("GatewaySchemas",)

_VARIABLE: Final = re.compile(rf"{re.escape(SELF)}|\$\{{{VARIABLE_NAME}\}}")


class _File(msgspec.Struct):
    routes: dict[str, dict[str, Any]] = {}
    sources: dict[str, dict[str, Any]] = {}
    connections: list[dict[str, Any]] = []


class GatewaySchemas:
    """Those of one revision.

    :param files: the text of each gateway file, by its path
    """

    def __init__(self, rules: MeshRules, files: Mapping[str, str]) -> None:
        paths = sorted({role.gateway[0] for role in rules.roles if role.gateway and role.nodes})
        self._routes = [(path, *route) for path in paths for route in _published(path, files[path])]

    def of(self, address: Address) -> list[tuple[str, SchemaNotation]]:
        """Return the schema of each route that an address can match at any site, with its file's path."""
        names = address.owner, address.family, address.stream
        return [
            (path, notation)
            for path, patterns, notation in self._routes
            if len(patterns) == len(names)
            and all(
                is_placeholder(name) or fnmatchcase(name, own)
                for name, own in zip(names, patterns, strict=True)
            )
        ]


def _published(path: str, text: str) -> Iterator[tuple[list[str], SchemaNotation]]:
    """Yield the parts of each address, with `*` for what differs between nodes, and its schema."""
    parse = json.loads if path.lower().endswith(".json") else parse_toml
    try:
        file = msgspec.convert(parse(text.removeprefix("\ufeff")), _File)
    except ValueError, RecursionError, msgspec.ValidationError:
        return
    written = [source.get("into") for source in file.sources.values()]
    written += [connection.get("sink") for connection in file.connections]
    for name, route in file.routes.items():
        if name in written and route.get("local") is not True:
            with contextlib.suppress(msgspec.ValidationError):
                patterns = _VARIABLE.sub("*", str(route.get("address"))).split("/")
                yield patterns, msgspec.convert(route, SchemaNotation)
