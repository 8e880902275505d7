"""Lists the mutants of a class for `mutate.py`. A mutant has one change in the body of one method.

Most changes come from the operators of mutmut. Those that insert None or remove an argument are not used,
because the type checkers reject their mutants, and nearly any test would catch them. Strings, assertions,
the arguments of exceptions and the checks of invariants stay as they are.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import libcst as cst
from libcst import matchers
from libcst.metadata import CodeRange, MetadataWrapper, PositionProvider
from mutmut.mutation import mutators

_UNCHANGED: Final = matchers.OneOf(
    matchers.Annotation(),
    matchers.Assert(),
    matchers.FormattedString(),
    matchers.Expr(matchers.SimpleString() | matchers.Ellipsis()),
    matchers.Expr(matchers.Call(matchers.Name("register_invariants"))),
)


@dataclass(frozen=True)
class Mutant:
    """One change of a function."""

    #: the function, and the code before and after the change. It does not depend on line numbers
    name: str
    path: Path
    line: int
    #: the qualified name of the function
    function: str
    #: the whole file with the change, in which every line keeps its number
    source: str


def _remove_statement(node: cst.BaseSmallStatement) -> Iterator[cst.CSTNode]:
    # Without the definition of a variable, the function would only raise a NameError.
    if not isinstance(node, cst.Assign) or not isinstance(node.targets[0].target, cst.Name | cst.Tuple):
        yield cst.Pass()


def _remove_operand(node: cst.BooleanOperation) -> Iterator[cst.CSTNode]:
    yield from (node.left, node.right)


def _swap_function(node: cst.Call) -> Iterator[cst.CSTNode]:
    opposites = {"min": "max", "max": "min", "any": "all", "all": "any"}
    if isinstance(node.func, cst.Name) and node.func.value in opposites:
        yield node.with_changes(func=cst.Name(opposites[node.func.value]))


_OPERATORS: Final[list[tuple[Any, Callable[[Any], Iterable[cst.CSTNode]]]]] = [
    (cst.BaseNumber, mutators.operator_number),
    (cst.Name, mutators.operator_name),
    (cst.AugAssign, mutators.operator_augmented_assignment),
    (cst.UnaryOperation, mutators.operator_remove_unary_ops),
    (cst.CSTNode, mutators.operator_keywords),
    (cst.CSTNode, mutators.operator_swap_op),
    (cst.Expr | cst.Assign | cst.AugAssign | cst.Del | cst.Raise, _remove_statement),
    (cst.BooleanOperation, _remove_operand),
    (cst.Call, _swap_function),
]


def _changes(node: cst.CSTNode) -> Iterator[tuple[cst.CSTNode, cst.CSTNode]]:
    """Yield each node below this one with each of its replacements."""
    if matchers.matches(node, _UNCHANGED):
        return
    for kind, operator in _OPERATORS:
        if isinstance(node, kind):
            yield from ((node, changed) for changed in operator(node))
    if not isinstance(node, cst.Raise):
        for child in node.children:
            yield from _changes(child)


def _functions(module: cst.Module, name: str) -> Iterator[tuple[str, cst.FunctionDef]]:
    for node in module.body:
        if isinstance(node, cst.FunctionDef) and node.name.value == name:
            yield name, node
        elif isinstance(node, cst.ClassDef) and node.name.value == name:
            for method in node.body.body:
                if isinstance(method, cst.FunctionDef) and "invariants" not in method.name.value:
                    yield f"{name}.{method.name.value}", method


def _replace(lines: Sequence[str], place: CodeRange, node: cst.CSTNode) -> str:
    """Return the lines of a place, with a node instead of what is there."""
    if isinstance(node, cst.BaseExpression):
        # A place does not include the parentheses around an expression.
        node = node.with_changes(lpar=(), rpar=())
    code = cst.Module([]).code_for_node(node)
    if not isinstance(node, cst.ComparisonTarget):
        code = code.strip()
    if isinstance(node, cst.BooleanOperation | cst.NamedExpr | cst.IfExp | cst.Tuple) or (
        isinstance(node, cst.BaseExpression) and "\n" in code
    ):
        code = f"({code})"
    text = lines[place.start.line - 1][: place.start.column] + code
    text += lines[place.end.line - 1][place.end.column :]
    return text + "\n" * (place.end.line - place.start.line - code.count("\n"))


def mutants_of(path: Path, names: Sequence[str]) -> Iterator[Mutant]:
    """Yield the mutants of these classes and functions of a file, always in the same order."""
    source = path.read_text("utf-8")
    lines = source.splitlines(keepends=True)
    wrapper = MetadataWrapper(cst.parse_module(source), unsafe_skip_copy=True)
    places = wrapper.resolve(PositionProvider)
    counts = Counter[str]()
    for name in names:
        if not (functions := list(_functions(wrapper.module, name))):
            raise SystemExit(f"{path} does not define {name}. Correct its entry in the table.")
        for function, definition in functions:
            for node, changed in _changes(definition.body):
                if function.endswith(".__init__") and isinstance(node, cst.Assign):
                    continue  # Without it, the class would only raise an AttributeError.
                place = places[node]
                before = "".join(lines[place.start.line - 1 : place.end.line])
                after = _replace(lines, place, changed)
                text = " ".join(f"{function}: {before} => {after}".split())
                counts[text] += 1
                text += f" (#{counts[text]})" * (counts[text] > 1)
                mutated = "".join((*lines[: place.start.line - 1], after, *lines[place.end.line :]))
                yield Mutant(text, path, place.start.line, function, mutated)
