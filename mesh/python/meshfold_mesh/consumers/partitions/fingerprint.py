"""Computes a fingerprint of a function, including the helpers and variables that it uses.

It is the same in every process that runs the same program on the same minor version of Python. It covers the
program's own code, and plain data. Code of other packages contributes only its name. An object, a class or a
module contributes only the attributes that the covered code names, so that unrelated state has no effect.
"""

from __future__ import annotations

import contextlib
import dis
import hashlib
import inspect
import operator
import re
import sys
from collections.abc import Iterator
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from types import (
    BuiltinMethodType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, Final

__all__ = ("fingerprint",)

#: References are followed to this depth.
DEPTH_MAX: Final = 32
_SCALARS: Final = (str, bytes, int, float, Decimal, Enum, date, timedelta, range, slice)
_GETTERS: Final = (operator.attrgetter, operator.itemgetter, operator.methodcaller)
#: The attributes that define the objects of built-in types.
_FIELDS: Final[dict[type[Any], tuple[str, ...]]] = {
    BuiltinMethodType: ("__name__", "__self__"),
    MethodDescriptorType: ("__qualname__",),
    MethodType: ("__func__", "__self__"),
    classmethod: ("__func__",),
    partial: ("func", "args", "keywords"),
    property: ("fget",),
    re.Pattern: ("pattern", "flags"),
}


def fingerprint(function: object) -> str:
    """Return 16 hexadecimal digits. Variables contribute their current values."""
    package = _module_of(getattr(function, "func", function)).partition(".")[0]
    names = {"__wrapped__"}
    call = inspect.getattr_static(function, "__call__", None)
    while True:
        # A helper can read attributes of an object that was visited before it.
        traversal = _Traversal(package, names)
        digest = traversal.digest((function, call))
        if traversal.used_names <= names:
            return digest[:16]
        names |= traversal.used_names


def _module_of(value: object) -> str:
    return value.__name__ if isinstance(value, ModuleType) else str(getattr(value, "__module__", ""))


def _nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested(constant)


class _Traversal:
    """One pass over all that a function refers to.

    :param package: the top-level package of the function, which is covered even if it is installed
    :param attributes: the names of the attributes to follow
    """

    def __init__(self, package: str, attributes: set[str]) -> None:
        self._package = package
        self._attributes = sorted(attributes)
        self.used_names: set[str] = set()
        #: By id. An entry keeps its object alive, so that the id is not reused.
        self._visited: dict[int, tuple[object, str]] = {}

    def digest(self, value: Any, depth: int = 0) -> str:
        kind: type[Any] = value.__class__
        if issubclass(kind, _SCALARS):
            return repr(value)
        if depth > DEPTH_MAX:
            return ""
        if id(value) not in self._visited:
            self._visited[id(value)] = value, "cycle"
            parts = [self.digest(part, depth + 1) for part in self._parts(value, kind)]
            if issubclass(kind, set | frozenset | dict | MappingProxyType):
                parts.sort()
            self._visited[id(value)] = value, hashlib.sha256(ascii(parts).encode()).hexdigest()
        return self._visited[id(value)][1]

    def _parts(self, value: Any, kind: type[Any]) -> list[object]:
        if issubclass(kind, dict | MappingProxyType):
            return list(value.items())
        if issubclass(kind, tuple | list | set | frozenset):
            return list(value)
        if kind in _GETTERS:
            return list(value.__reduce__())
        if kind in _FIELDS:
            return [getattr(value, name) for name in _FIELDS[kind]]
        if kind is FunctionType and self._is_own(value.__globals__.get("__name__", "")):
            return list(self._function_parts(value))
        if not issubclass(kind, type | ModuleType | FunctionType):
            return list(self._attributes_of(value))
        is_covered = kind is FunctionType or self._is_own(_module_of(value))
        return [value.__name__, *(self._attributes_of(value) if is_covered else ())]

    def _is_own(self, module: str) -> bool:
        package = module.partition(".")[0]
        if package in sys.stdlib_module_names or package.partition("_")[0] == "meshfold":
            return False
        file = getattr(sys.modules.get(module), "__file__", None) or ""
        return package == self._package or not re.search("(site|dist)-packages", file)

    def _function_parts(self, function: FunctionType) -> Iterator[object]:
        yield function.__defaults__, function.__kwdefaults__
        for code in _nested(function.__code__):
            self.used_names.update(code.co_names)
            yield code.co_code, code.co_names
            yield [constant for constant in code.co_consts if not isinstance(constant, CodeType)]
            loaded = (step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL")
            yield [function.__globals__.get(name) for name in loaded]
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # The variable is not assigned yet.
                yield cell.cell_contents

    def _attributes_of(self, owner: object) -> Iterator[object]:
        for name in self._attributes:
            with contextlib.suppress(AttributeError):
                attribute = inspect.getattr_static(owner, name)
                is_slot = isinstance(attribute, MemberDescriptorType)
                yield name, getattr(owner, name) if is_slot else attribute
