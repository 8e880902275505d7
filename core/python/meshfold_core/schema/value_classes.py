"""The classes that a type refers to, and those that occur in the values of any schema of this process.

Decoding passes the data of other nodes to the constructors of the latter, so a saved state may do that, too.
The set belongs to the process, like the imported modules in which a saved state finds its classes.
"""

import contextlib
import sys
from annotationlib import Format, get_annotations
from types import SimpleNamespace
from typing import Any, Final, get_args, get_origin, get_type_hints
from weakref import WeakSet

__all__ = ("add_value_type", "classes_in", "is_value_class")

_VALUE_CLASSES: Final[WeakSet[type]] = WeakSet()


def add_value_type(of: Any) -> None:
    """Record that a schema decodes values of a type."""
    if not (isinstance(of, type) and of in _VALUE_CLASSES):
        _VALUE_CLASSES.update(classes_in(of))


def is_value_class(kind: type) -> bool:
    """Return whether a class occurs in the type of a schema."""
    return kind in _VALUE_CLASSES


def classes_in(of: Any) -> frozenset[type]:
    """Return the classes in a type, and in the annotations of their fields at any depth."""
    classes: set[type] = set()
    pending: list[Any] = [of]
    while pending:
        hint = pending.pop()
        pending += get_args(hint)
        kind: Any = get_origin(hint) or hint
        if isinstance(kind, type) and kind not in classes:
            classes.add(kind)
            pending += _annotations(kind)
    return frozenset(classes)


def _annotations(kind: type) -> list[Any]:
    """Return the types of the fields, except those that name something that only a type checker imports."""
    hints: list[Any] = []
    for base in kind.__mro__:
        if base.__module__ == "pydantic.main" and base.__name__ == "BaseModel":
            continue
        names = getattr(sys.modules.get(base.__module__), "__dict__", {})
        for field, annotation in get_annotations(base, format=Format.FORWARDREF).items():
            with contextlib.suppress(NameError, AttributeError, TypeError, SyntaxError):
                single: Any = SimpleNamespace(__annotations__={field: annotation})
                hints += get_type_hints(single, dict(vars(base)), names).values()
    return hints
