"""Reads an aggregate as a file writes it, such as `mean` or `quantile(0.95, value.celsius)`."""

import ast
import functools
import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any, Final

from meshfold_core.errors import WiringError
from meshfold_core.operators import expressions
from meshfold_core.operators.expressions import Aggregate, expression

__all__ = ("aggregate_makers", "parse_aggregate")

_CHARACTERS_MAX: Final = 4096
#: The parameters that take the expression.
_OPERANDS: Final = ("of", "by")


def _signature(make: Callable[..., Any]) -> inspect.Signature:
    return inspect.signature(make, annotation_format=Format.STRING)


@functools.cache
def aggregate_makers() -> dict[str, Callable[..., Aggregate[Any]]]:
    """Return the functions of Python that create an aggregate, by the name that a file uses."""
    kinds = (Aggregate.__name__, *(kind.__name__ for kind in Aggregate.__subclasses__()))
    makers = {
        name.removesuffix("_"): make
        for name, make in inspect.getmembers(expressions, inspect.isfunction)
        if not name.startswith("_") and str(_signature(make).return_annotation).startswith(kinds)
    }
    return makers | {"median": functools.partial(expressions.quantile, 0.5)}


def parse_aggregate(text: str) -> Aggregate[Any]:
    """Return an aggregate. Its required numbers come first, and then optionally an expression.

    :raises WiringError: if it is not valid
    """
    name = text.partition("(")[0]
    if (make := aggregate_makers().get(name)) is None or len(text) > _CHARACTERS_MAX:
        fix = f"use one of {', '.join(aggregate_makers())}, alone or as in sum(value.cents)"
        raise WiringError(f"there is no aggregate {text!r:.80}", fix=fix, item="aggregate")
    parameters = _signature(make).parameters
    numbers = [
        own
        for own in parameters
        if own not in _OPERANDS and parameters[own].default is inspect.Parameter.empty
    ]
    places = [*numbers, *(own for own in parameters if own in _OPERANDS)]
    source = f"{name}()" if text == name else text
    try:
        call = ast.parse(source, mode="eval").body
        if not (isinstance(call, ast.Call) and isinstance(call.func, ast.Name)):
            raise TypeError(text)
        nodes = dict(zip(places[: len(call.args)], call.args, strict=True))
        nodes |= {str(keyword.arg): keyword.value for keyword in call.keywords}
        return make(**{own: _argument(own, node, source) for own, node in nodes.items()})
    except WiringError:
        raise
    except SyntaxError, ValueError, TypeError, RecursionError, MemoryError:
        usual = ", ".join([*numbers, "EXPRESSION"])
        raise WiringError(
            f"{text!r:.80} is not valid", fix=f"write {name}({usual})", item="aggregate"
        ) from None


def _argument(name: str, node: ast.expr, source: str) -> object:
    if name in _OPERANDS:
        return expression(ast.get_source_segment(source, node) or "")
    if not isinstance(given := ast.literal_eval(node), int | float):
        raise TypeError(name)
    return given
