"""Values that TOML or JSON cannot express. They are written as a table with one key that begins with `$`."""

import base64
import math
from typing import Any, Final, Literal

from meshfold_actors.files.syntax import Syntax, convert
from meshfold_core.errors import WiringError

__all__ = ("escape", "unescape")

_KEYS: Final = frozenset(("$null", "$bytes", "$float", "$table"))
_NOT_FINITE: Final[Any] = Literal["nan", "inf", "-inf"]


def escape(value: Any, syntax: Syntax) -> Any:
    """Return plain data in a form that the syntax can express.

    :raises WiringError: if a table has a key that is not text
    """
    if value is None and syntax == "toml":
        return {"$null": True}
    if isinstance(value, bytes):
        return {"$bytes": base64.b64encode(value).decode()}
    if isinstance(value, float) and not math.isfinite(value) and syntax == "json":
        return {"$float": repr(value)}
    if isinstance(value, (list, tuple)):
        return [escape(item, syntax) for item in value]
    if isinstance(value, dict):
        if not all(isinstance(key, str) for key in value):
            raise WiringError(f"{value!r:.100} cannot be saved", fix="use strings as keys", item="config")
        table = {key: escape(item, syntax) for key, item in value.items()}
        return {"$table": table} if len(table) == 1 and table.keys() <= _KEYS else table
    return value


def unescape(value: Any, name: str) -> Any:
    """Undo `escape`.

    :param name: the name of the file, for errors
    :raises WiringError: if an escaped value is not valid
    """
    if isinstance(value, list):
        return [unescape(item, name) for item in value]
    if not isinstance(value, dict):
        return value
    if len(value) == 1 and value.keys() <= _KEYS:
        ((key, inner),) = value.items()
        where = f"{name}: {key} = {inner!r:.40}"
        if key == "$null":
            return None
        if key == "$bytes":
            return convert(inner, bytes, where)
        if key == "$float":
            return float(convert(inner, _NOT_FINITE, where))
        value = convert(inner, dict[str, Any], where)
    return {key: unescape(item, name) for key, item in value.items()}
