"""A digest of what functions compute: their syntax trees, their constants and the helpers of their program.

It does not depend on comments, formatting, annotations, the place of a function or the version of Python.
The code of libraries counts only by its name. Mutable containers, and variables that a function assigns, are
no constants.
"""

import ast
import dis
import functools
import inspect
import linecache
import operator
import re
import sys
from argparse import Namespace
from collections import deque
from collections.abc import Iterable, Iterator
from datetime import date, time, timedelta, timezone
from enum import Enum
from numbers import Number
from types import (
    BuiltinMethodType,
    CodeType,
    FunctionType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from meshfold_mesh.consumers.pipelines.analysis.actor_changes import digest

__all__ = ("code_digest",)

type _Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda

_SCALARS: Final = (type(None), Number, str, bytes, date, time, timedelta, timezone, ZoneInfo, range, UUID)
#: The fields of a syntax tree that do not affect what it computes.
_IGNORED: Final = frozenset(("annotation", "returns", "type_params", "type_comment", "kind", "ctx"))
_CONSTRUCTORS: Final = ("__init__", "__post_init__")
_ABSENT: Final = object()


class _Source(NamedTuple):
    """What a file of the program defines."""

    #: by their first lines
    functions: dict[int, list[_Function]]
    #: the statements that define each name of the module
    definitions: dict[str, list[ast.stmt]]
    #: the variables that are `global` or `nonlocal`, and the attributes that are set outside a constructor
    variables: set[str]
    attributes: set[str]


@functools.lru_cache(maxsize=16)
def _parsed(text: str) -> _Source:
    source = _Source({}, {}, set(), set())
    try:
        tree = ast.parse(text)
    except SyntaxError:
        return source
    constructed: set[ast.AST] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Lambda):
            source.functions.setdefault(node.lineno, []).append(node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            source.functions.setdefault((*node.decorator_list, node)[0].lineno, []).append(node)
            constructed.update(ast.walk(node) if node.name in _CONSTRUCTORS else ())
        elif isinstance(node, ast.Global | ast.Nonlocal):
            source.variables.update(node.names)
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node not in constructed:
            source.attributes.add(node.attr)
    for statement in tree.body:
        match statement:
            case (
                ast.FunctionDef(name=name)
                | ast.ClassDef(name=name)
                | ast.Assign(targets=[ast.Name(name)])
                | ast.AnnAssign(target=ast.Name(name))
            ):
                source.definitions.setdefault(name, []).append(statement)
            case _:
                pass
    return source


def _source_of(path: str, namespace: dict[str, Any]) -> _Source:
    linecache.checkcache(path)
    return _parsed("".join(linecache.getlines(path, namespace)) if not path.endswith((".so", ".pyd")) else "")


def _file_of(module: str) -> str:
    return inspect.getattr_static(sys.modules.get(module), "__file__", None) or ""


def _tree_of(code: CodeType, source: _Source) -> list[_Function]:
    """Return the definition of a function, or all that it may be."""
    on_line = source.functions.get(code.co_firstlineno, [])
    named = [own for own in on_line if getattr(own, "name", "<lambda>") == code.co_name]
    spans = [
        ((first, start), (last, end))
        for first, last, start, end in code.co_positions()
        if first and last and start is not None and end
    ]

    def fit(node: _Function) -> tuple[int, int]:
        body = node.body if isinstance(node, ast.Lambda) else node
        begin = body.lineno, body.col_offset
        end = body.end_lineno or 0, body.end_col_offset or 0
        return sum(begin <= first and last <= end for first, last in spans), body.col_offset

    return [max(named, key=fit)] if len(named) > 1 and spans else named


def _plain(node: Any) -> object:
    """Return a syntax tree as plain data. It omits empty fields, which a new Python may add."""
    if isinstance(node, ast.Constant):
        return [node.value]
    if isinstance(node, list):
        items: list[Any] = [*node]  # pyright: ignore[reportUnknownVariableType]
        return [
            _plain(own)
            for own in items
            if not (isinstance(own, ast.Expr) and isinstance(own.value, ast.Constant))
        ]
    if isinstance(node, ast.AST):
        fields = sorted(
            (name, value) for name, value in ast.iter_fields(node) if value and name not in _IGNORED
        )
        return type(node).__name__, [(name, _plain(value)) for name, value in fields]
    return node


def _codes(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType) and constant.co_name != "__annotate__":
            yield from _codes(constant)


def _cells(function: FunctionType) -> Iterator[tuple[str, object]]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            yield name, cell.cell_contents
        except ValueError:
            yield name, None


class _Program:
    """Describes values as plain data. Definitions of the program are numbered, and described later."""

    def __init__(self) -> None:
        #: The installed packages that belong to the program, because it passes their functions to a stage.
        self._packages: set[str] = set()
        self._is_at_root = True
        self._count = 0
        #: the description of each object by its id
        self._known: dict[int, tuple[object, object]] = {}
        self._functions = deque[FunctionType]()
        #: the modules, classes and objects, each with its attributes that are described
        self._owners: list[tuple[object, set[str]]] = []
        #: the attributes that the functions use, of whatever object, and those that their files assign
        self._attributes = {"__call__", *_CONSTRUCTORS}
        self._assigned: set[str] = set()

    def describe(self, roots: Iterable[object], classes: Iterable[type]) -> list[object]:
        described = [self._value(root) for root in roots]
        self._is_at_root = False
        for kind in sorted(classes, key=lambda kind: kind.__qualname__):
            self._composite(kind)
        while True:
            count = len(described)
            while self._functions:
                described.append(self._function(self._functions.popleft()))
            for number, (owner, done) in enumerate(list(self._owners)):
                for name in sorted(self._attributes - done):
                    done.add(name)
                    if (value := self._attribute(owner, name)) is not _ABSENT:
                        described.append((number, name, self._value(value)))
            if len(described) == count:
                return described

    def _is_own(self, module: str | None) -> bool:
        package = (module or "").partition(".")[0]
        if package in sys.stdlib_module_names or package.startswith("meshfold"):
            return False
        return package in self._packages or not re.search("(site|dist)-packages", _file_of(module or ""))

    def _attribute(self, owner: object, name: str) -> object:
        value = inspect.getattr_static(owner, name, _ABSENT)
        if name in self._assigned and not isinstance(value, FunctionType | property):
            return _ABSENT
        if inspect.ismemberdescriptor(value):
            return _ABSENT if isinstance(owner, type) else getattr(owner, name, _ABSENT)
        is_inherited = name.startswith("__") and not (
            isinstance(value, FunctionType) and self._is_own(value.__module__)
        )
        return _ABSENT if is_inherited else value

    def _value(self, value: Any) -> object:
        if isinstance(value, Enum):
            self._composite(type(value))
            return value.name, self._value(value.value)
        if isinstance(value, _SCALARS):
            return repr(value) if isinstance(value, str | bytes) else str(value)
        if isinstance(value, re.Pattern):
            return self._value((getattr(value, "pattern"), value.flags))  # noqa: B009
        items: Any = value
        if isinstance(value, tuple):
            self._composite(type(items))
            return [self._value(own) for own in items]
        if isinstance(value, frozenset):
            return sorted(
                repr(self._value(own)) for own in items if isinstance(own, (*_SCALARS, tuple, Enum))
            )
        return self._composite(value)

    def _composite(self, value: Any) -> object:
        if id(value) not in self._known:
            # The reference keeps its id unique.
            self._known[id(value)] = None, value
            self._known[id(value)] = self._new(value), value
        return self._known[id(value)][0]

    def _new(self, value: Any) -> object:
        kind: type = value if isinstance(value, type) else type(value)  # pyright: ignore[reportUnknownVariableType]
        module = value.__name__ if isinstance(value, ModuleType) else kind.__module__
        if isinstance(value, FunctionType):
            module = value.__globals__.get("__name__", "")
        if self._is_at_root and FunctionType in (kind, type(inspect.getattr_static(kind, "__call__", None))):
            self._packages.add(module.partition(".")[0])
        if not (self._is_own(module) or isinstance(value, SimpleNamespace | Namespace)):
            return self._value(_parts_of(value))
        if isinstance(value, FunctionType):
            self._functions.append(value)
        else:
            self._owners.append((value, set()))
            self._assigned |= _source_of(_file_of(module), {}).attributes if self._is_own(module) else set()
        self._count += 1
        return self._count

    def _function(self, function: FunctionType) -> object:
        code = function.__code__
        source = _source_of(code.co_filename, function.__globals__)
        body: list[object] = [(_plain(own.args), _plain(own.body)) for own in _tree_of(code, source)]
        defaults = function.__defaults__, tuple(sorted((function.__kwdefaults__ or {}).items()))
        if not body and code.co_name.startswith("__"):
            # It is generated, as for a dataclass.
            return self._value(defaults)
        names: set[str] = set()
        for own in _codes(code):
            self._attributes.update(own.co_names)
            names.update(
                step.argval
                for step in dis.get_instructions(own)
                if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")
            )
        body = body or [(own.co_code, own.co_names, self._value(own.co_consts)) for own in _codes(code)]
        self._assigned |= source.attributes
        cells = [
            (name, self._value(own)) for name, own in sorted(_cells(function)) if name not in source.variables
        ]
        return body, self._value(defaults), cells, list(self._globals(function, source, sorted(names)))

    def _globals(self, function: FunctionType, source: _Source, names: list[str]) -> Iterator[object]:
        for name in names:
            if name in source.variables or name.startswith("__"):
                continue
            if name in function.__globals__:
                yield name, self._value(function.__globals__[name])
                continue
            # The module defines it below the declaration of the pipeline.
            for statement in source.definitions.get(name, ()):
                if not isinstance(getattr(statement, "value", None), ast.Dict | ast.List | ast.Set):
                    yield _plain(statement)
                    nodes = list(ast.walk(statement))
                    self._attributes.update(own.attr for own in nodes if isinstance(own, ast.Attribute))
                    names += sorted({own.id for own in nodes if isinstance(own, ast.Name)} - set(names))


def _parts_of(value: Any) -> tuple[object, ...]:
    """Return what identifies an object of a library."""
    own: Any = value
    if isinstance(value, functools.partial):
        return own.func, own.args, tuple(sorted(own.keywords.items()))
    if isinstance(value, MethodType):
        return value.__func__, value.__self__
    if isinstance(value, BuiltinMethodType | MethodWrapperType):
        return value.__name__, None if isinstance(value.__self__, ModuleType) else value.__self__
    if isinstance(value, operator.itemgetter | operator.attrgetter | operator.methodcaller):
        return tuple(own.__reduce__())
    if isinstance(value, property):
        return (value.fget,)
    if isinstance(value, functools.cached_property):
        return (own.func,)
    if (wrapped := inspect.getattr_static(value, "__wrapped__", None)) is not None and not isinstance(
        value, type
    ):
        return (own.__wrapped__ if inspect.ismemberdescriptor(wrapped) else wrapped,)
    if isinstance(value, FunctionType):
        return value.__name__, *(cell for _, cell in sorted(_cells(value)))
    return (getattr(own, "__name__", None),) if callable(value) or isinstance(value, ModuleType) else ()


def code_digest(functions: Iterable[object], classes: Iterable[type] = ()) -> bytes:
    """Return the digest of some callables, in their order.

    :param classes: those of their arguments, whose methods they may call
    """
    return digest(_Program().describe(functions, classes))
