"""Derives the parameters of a template from the keyword parameters of the methods of `Pipeline`."""

import ast
import functools
import inspect
from annotationlib import Format
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from meshfold_core.model.arguments import reject_unused
from meshfold_core.operators.expressions import expression
from meshfold_core.operators.pipeline import Pipeline

__all__ = ("arguments_for", "options_of")

#: The types that a file can state. It cannot state a function or a route.
_FILE_TYPES: Final = {
    **{name: name for name in ("bool", "int", "str", "None")},
    "float": "Number",
    "Expr": "Expression",
    "EventDuration": "str",
    "Duration": "str | float",
}
#: These select or need functions, routes or objects of Python, or templates set them in their own way.
_PYTHON_ONLY: Final = ("bounds", "with_result", "flush", "combine", "key_by", "unsafe_cross")


def _members(union: ast.expr) -> Iterator[str]:
    if isinstance(union, ast.BinOp):
        yield from (*_members(union.left), *_members(union.right))
    else:
        yield ast.unparse(union)


@functools.cache
def _options(method: str) -> dict[str, inspect.Parameter]:
    options: dict[str, inspect.Parameter] = {}
    for own in inspect.signature(
        getattr(Pipeline, method), annotation_format=Format.STRING
    ).parameters.values():
        if own.kind is own.KEYWORD_ONLY and own.name not in _PYTHON_ONLY:
            members = _members(ast.parse(own.annotation, mode="eval").body)
            kinds = [
                _FILE_TYPES.get(kind, kind)
                for kind in members
                if kind in _FILE_TYPES or kind.startswith("Literal")
            ]
            if kinds not in ([], ["None"]):
                options[own.name] = own.replace(annotation=" | ".join(kinds))
    return options


def options_of(methods: Sequence[str]) -> list[inspect.Parameter]:
    """Return the options of some methods that a file can state, with the types that it uses."""
    return list({name: own for method in methods for name, own in _options(method).items()}.values())


def arguments_for(method: str, options: Mapping[str, Any], methods: Sequence[str]) -> dict[str, Any]:
    """Return the keyword arguments of a method for the options of a template.

    :param methods: all from which the template has its options
    :raises WiringError: if an option is set that this method lacks
    """
    arguments: dict[str, Any] = {}
    for own in options_of(methods):
        if (given := options[own.name]) == own.default:
            continue
        others = " or ".join(other.replace("_", " ") for other in methods if own.name in _options(other))
        reject_unused(
            f"this {method.replace('_', ' ')}", f"a {others}", **{own.name: own.name not in _options(method)}
        )
        arguments[own.name] = expression(given) if "Expression" in own.annotation else given
    return arguments
