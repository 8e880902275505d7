"""A static check for undeclared ports, which runs when an actor class is defined.

Anything that cannot be decided from the source is checked during ticks.
"""

import ast
import difflib
import dis
import inspect
from annotationlib import Format, get_annotations
from collections.abc import Iterable, Iterator
from types import FunctionType

from meshfold_actors.names import unknown
from meshfold_actors.ports import In, Out, ports_of
from meshfold_core.errors import WiringError

__all__ = ("check_port_uses",)


def check_port_uses(cls: type, methods: Iterable[str]) -> None:
    """Raise `WiringError` if one of these methods of the class names a port that it does not have.

    A class without inputs or without outputs may be a base that leaves them to its subclasses,
    so that side is not checked.
    """
    declared = {"input": [*ports_of(cls, In)], "output": [*ports_of(cls, Out)]}
    for method in map(vars(cls).get, methods):
        if not isinstance(method, FunctionType) or (tree := _tree(method)) is None:
            continue
        for side, port in _uses(tree):
            known = declared[side]
            name = _name(cls, port, known)
            if known and name is not None and name.removesuffix("_") not in known:
                error = unknown(side, f"{cls.__name__}.{name}", [f"{cls.__name__}.{own}" for own in known])
                line = inspect.unwrap(method).__code__.co_firstlineno + port.lineno - 2
                raise WiringError(
                    f"{method.__name__}, line {line}: {error.what}", fix=error.fix, **error.fields
                )


def _tree(method: FunctionType) -> ast.FunctionDef | ast.AsyncFunctionDef | None:
    try:
        # The first line lets the method keep its indentation.
        match ast.parse(f"if True:\n{inspect.getsource(method)}").body:
            case [ast.If(body=[ast.FunctionDef() | ast.AsyncFunctionDef() as tree])] if (
                tree.name == method.__name__
            ):
                return tree
            case _:
                return None
    except OSError, SyntaxError, TypeError:
        return None


def _uses(tree: ast.FunctionDef | ast.AsyncFunctionDef) -> Iterator[tuple[str, ast.expr | ast.keyword]]:
    """Yield each place where the tick is given a port, with the side that the port must be on."""
    tick = [argument.arg for argument in (*tree.args.posonlyargs, *tree.args.args)][1:2]
    nodes = [node for statement in tree.body for node in ast.walk(statement)]
    for node in nodes:
        match node:
            case ast.Name(name, ast.Store()) | ast.arg(name) if name in tick:
                return
            case _:
                pass
    for node in nodes:
        match node:
            case ast.Subscript(ast.Name(name), port) | ast.Call(
                ast.Attribute(ast.Name(name), "event"), [port]
            ) if name in tick:
                yield "input", port
            case ast.Call(ast.Attribute(ast.Name(name), "done"), _, keywords) if name in tick:
                yield from (("output", keyword) for keyword in keywords)
            case ast.Call(
                ast.Attribute(ast.Name(name), "emit" | "send" | "asend" | "try_send" | "credit" | "open"),
                [port, *_],
            ) if name in tick:
                yield "output", port
            case _:
                pass


def _name(cls: type, port: ast.expr | ast.keyword, known: list[str]) -> str | None:
    """Return the name of a port, or None if only the tick can tell."""
    match port:
        case ast.keyword(str(name)) | ast.Constant(str(name)):
            return name
        case ast.Attribute(ast.Name("self"), name) if hasattr(cls, name):
            return name if isinstance(getattr(cls, name), In | Out) else None
        case ast.Attribute(ast.Name("self"), name):
            return name if difflib.get_close_matches(name, known) and not _is_set(cls, name) else None
        case _:
            return None


def _is_set(cls: type, name: str) -> bool:
    """Return whether the class or a base annotates an attribute, or assigns it in a method."""
    methods = (
        attribute
        for base in cls.__mro__
        for attribute in vars(base).values()
        if isinstance(attribute, FunctionType)
    )
    steps = (step for method in methods for step in dis.get_instructions(inspect.unwrap(method)))
    annotated = any(name in get_annotations(base, format=Format.FORWARDREF) for base in cls.__mro__)
    return annotated or any((step.opname, step.argval) == ("STORE_ATTR", name) for step in steps)
