"""Replaces `{self}` and `${NAME}` in the string values of a gateway file.

That happens after parsing, so the value of a variable cannot change the structure of the file. The values
never come from the environment, because a file could then send a secret as a topic.
"""

import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, cast

from meshfold_actors.files.syntax import read_file
from meshfold_core.errors import WiringError
from meshfold_mesh.rules.gateways import VARIABLE_NAME
from meshfold_mesh.rules.verbs import SELF

__all__ = ("ANY_NODE", "substituted", "uses_node_name")

#: Stands for the name of the node where a file is checked without one.
ANY_NODE: Final = "any-node-name"
#: The maximum characters that variables may add to one file.
ADDED_CHARS_MAX: Final = 1 << 20
_REFERENCE: Final = re.compile(rf"\$\$\{{|\$\{{({VARIABLE_NAME})\}}")


def uses_node_name(file: Path, variables: Mapping[str, object]) -> bool:
    """Return whether a file or its variables may contain `{self}`."""
    try:
        return SELF.encode() in read_file(file) or SELF in repr(variables)
    except WiringError:
        return False


def substituted(
    document: dict[str, Any], file: str, node: str, variables: Mapping[str, object]
) -> dict[str, Any]:
    """Return a document with the name of the node and the values of the variables.

    A string that is exactly `${NAME}` becomes the value, of any type. `$${` stands for `${`.

    :raises WiringError: if a variable is not defined, or a table or list is used within a string
    """
    added_chars = 0

    def value_of(name: str, where: str) -> object:
        nonlocal added_chars
        if name not in variables:
            raise WiringError(
                f"{file}: {where:.200}: the variable {name} is not defined" + (node and f" for {node}"),
                fix=f"define it under [variables.{node or 'NODE'}] in the rules, or with --var {name}=VALUE."
                " For the text itself, write $${",
                item=name,
            )
        added_chars += len(repr(variables[name]))
        if added_chars > ADDED_CHARS_MAX:
            raise WiringError(f"{file}: its variables add more than {ADDED_CHARS_MAX} characters", item=name)
        return variables[name]

    def text_of(found: re.Match[str], where: str) -> str:
        value = "${" if found[1] is None else value_of(found[1], where)
        if isinstance(value, dict | list):
            fix = f'use it as a whole value: "{found[0]}"'
            raise WiringError(
                f"{file}: {where:.200}: {found[1]} is a table or a list", fix=fix, item=found[1]
            )
        return value if isinstance(value, str) else json.dumps(value)

    def expand(text: str, where: str) -> object:
        if (whole := _REFERENCE.fullmatch(text)) and whole[1]:
            return value_of(whole[1], where)
        return _REFERENCE.sub(lambda found: text_of(found, where), text)

    expanded = _mapped(document, "", expand)
    return cast("dict[str, Any]", _mapped(expanded, "", lambda text, _: text.replace(SELF, node or ANY_NODE)))


def _mapped(value: Any, where: str, change: Callable[[str, str], object]) -> object:
    """Return a copy in which each string value is changed."""
    if isinstance(value, dict):
        table = cast("dict[str, Any]", value)
        return {key: _mapped(item, f"{where}.{key}".lstrip("."), change) for key, item in table.items()}
    if isinstance(value, list):
        items = cast("list[object]", value)
        return [_mapped(item, f"{where}[{index}]", change) for index, item in enumerate(items)]
    return change(value, where) if isinstance(value, str) else value
