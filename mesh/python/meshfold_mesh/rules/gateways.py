"""The gateway files that the rules assign to roles, and the variables for them.

An exact name in `[nodes]` or `[variables]` takes precedence over a name with `*`. Any other overlap is an
error, so the order of the file never matters. A file and its permissions change together, so they share one
revision, whose digests are in the signed policy. The readers of a durable route with the files could not tell
an old revision from the newest after the broker has lost data.
"""

import math
import posixpath
import re
from collections.abc import Mapping, Sequence
from itertools import combinations
from typing import Any, Final, cast

from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.gateways import GatewayFiles
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rules.checks import may_be_one_node
from meshfold_mesh.rules.document import Document
from meshfold_mesh.rules.lines import Place
from meshfold_mesh.rules.roles import MeshRules, Role, matches_party

__all__ = (
    "FILES_BYTES_MAX",
    "VARIABLE_NAME",
    "check_assignments",
    "files_by_role",
    "is_for",
    "parse_paths",
    "parse_variables",
    "variables_of",
)

#: The maximum size of all gateway files of one revision.
FILES_BYTES_MAX: Final = 256 * 1024
VARIABLE_NAME: Final = r"[A-Za-z_][A-Za-z0-9_]{0,63}"
_PATH: Final = re.compile(r"\w[\w .-]{0,99}(/\w[\w .-]{0,99}){0,7}")
_DEPTH_MAX: Final = 8


def parse_paths(document: Document, place: Place, value: object) -> tuple[str, ...]:
    """Parse `gateway` of a role."""
    items = [(place, value)] if isinstance(value, str) else document.items(place, value)
    paths: list[str] = []
    for at, item in items:
        path = document.typed(at, item, str)
        if not _PATH.fullmatch(path):
            fix = 'write a path in the folder of this file or below it, such as "gateway.toml"'
            raise document.error(at, f"{path!r:.100} cannot be the path of a gateway file", fix)
        paths.append(path)
    return tuple(dict.fromkeys(paths))


def parse_variables(document: Document, value: object) -> dict[str, dict[str, Any]]:
    """Parse `[variables]`."""
    tables: dict[str, dict[str, Any]] = {}
    for node, table in document.table(("variables",), value).items():
        place = ("variables", node)
        if not re.fullmatch(r"[a-z0-9*-]{1,48}", node) or not isinstance(table, dict):
            fix = 'write a table for each node, such as [variables.site-1] or [variables."site-*"]'
            raise document.error(place, f"{node!r:.100} is not a node's name with a table of variables", fix)
        tables[node] = document.table(place, value=cast("object", table))
        for name, given in tables[node].items():
            if not re.fullmatch(VARIABLE_NAME, name):
                fix = "use letters, digits and _"
                raise document.error((*place, name), f"{name!r:.100} cannot be the name of a variable", fix)
            if not _is_json(given, _DEPTH_MAX):
                fix = "write dates and times in quotes"
                raise document.error(
                    (*place, name), f"a gateway file cannot contain the value of {name}", fix
                )
    for first, other in combinations([node for node in tables if "*" in node], 2):
        if may_be_one_node(first, other) and (both := tables[first].keys() & tables[other].keys()):
            what = f"{first} and {other} can match the same node, and both define {min(both)}"
            raise document.error(("variables", other), what, "define it for one of them")
    return tables


def _is_json(value: object, depth: int) -> bool:
    if isinstance(value, dict | list):
        items = cast("Any", value.values() if isinstance(value, dict) else value)
        return depth > 0 and all(_is_json(item, depth - 1) for item in items)
    if isinstance(value, int):
        return -(2**63) <= value < 2**63
    return isinstance(value, str) or (isinstance(value, float) and math.isfinite(value))


def check_assignments(document: Document, roles: Sequence[Role]) -> None:
    """Reject roles that could give one node two gateway files."""
    for first, other in combinations([role for role in roles if role.gateway], 2):
        patterns = [name for name in first.nodes if "*" in name]
        for index, name in enumerate(other.nodes):
            if name in first.nodes or ("*" in name and any(may_be_one_node(name, own) for own in patterns)):
                raise document.error(
                    ("nodes", other.name, index),
                    f"{name} could get a gateway file from both {first.name} and {other.name}",
                    "list the nodes of one role by their exact names, which take precedence over *",
                )


def files_by_role(rules: MeshRules, files: Mapping[str, str], revision: int) -> dict[str, GatewayFiles]:
    """Return what each role with a gateway file gets.

    :param files: the text of each of `rules.gateway_paths`
    :raises ConfigError: if these are other files, or too large
    """
    if set(files) != set(rules.gateway_paths):
        named = ", ".join(rules.gateway_paths) or "none"
        fix = "apply them with `meshfold rules apply`"
        raise ConfigError(f"the rules come without their gateway files: {named}", fix=fix, item="files")
    if (size_bytes := sum(len(text.encode()) for text in files.values())) > FILES_BYTES_MAX:
        raise ConfigError(
            f"the gateway files have {size_bytes} bytes, and the maximum is {FILES_BYTES_MAX}",
            fix="keep large files on the machines, and allow them there",
            item="files",
        )
    roles = [role for role in rules.roles if role.gateway]
    exact = sorted(name for role in roles for name in role.nodes if "*" not in name)
    return {
        role.name: GatewayFiles(
            revision,
            list(role.nodes),
            [name for name in exact if name not in role.nodes and role.has(name)],
            [(_beside(role.gateway[0], path), files[path]) for path in role.gateway],
            {
                node: table
                for node, table in rules.variables.items()
                if any(may_be_one_node(node, name) for name in role.nodes)
            },
        )
        for role in roles
    }


def _beside(gateway: str, path: str) -> str:
    return posixpath.relpath(f"/{path}", posixpath.dirname(f"/{gateway}"))


def is_for(content: GatewayFiles, node: str) -> bool:
    """Return whether files are assigned to a node. A replica gets those of its member."""
    member = member_of(node)
    return member not in content.excluded and any(matches_party(name, member) for name in content.nodes)


def variables_of(content: GatewayFiles, node: str) -> dict[str, Any]:
    """Return the variables of a node."""
    member = member_of(node)
    variables: dict[str, Any] = {}
    for name, table in content.variables.items():
        if matches_party(name, member):
            variables |= table
    return variables | content.variables.get(member, {})
