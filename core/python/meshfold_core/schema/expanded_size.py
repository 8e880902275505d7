"""The limit on the size of a schema that comes from another process.

A definition can be referenced any number of times, so a short descriptor can describe a type of exponential
size. Validators, decoders and tables are built from that expanded type. They must not unroll a recursion,
and their work must be at most proportional to the size that this module computes.
"""

from typing import Any, Final

from meshfold_core.errors import SchemaMismatch
from meshfold_core.schema.changes import STEPS_MAX, StepBudget
from meshfold_core.schema.codec import one_line
from meshfold_core.schema.json_shape import Shape, resolve

__all__ = ("check_expanded_size",)

#: The maximum levels of JSON objects and arrays, after references are expanded.
LEVELS_MAX: Final = 128
CHARACTERS_PER_STEP: Final = 8


def check_expanded_size(descriptor: dict[str, Any], budget: StepBudget | None = None) -> None:
    """Check the size that a descriptor has when each reference is replaced by its definition.

    Each member of an object or array takes one step for each level of its nesting, because libraries visit
    a part again for each type that contains it.

    :param budget: is charged the size. None gives this check its own
    :raises SchemaMismatch: if the size or the depth is too large, or a reference has no definition
    """
    shape = descriptor.get("shape", {})
    root = {"json": shape, "tensor": shape.get("fields")}.get(descriptor["kind"])
    expansion = _Expansion(root if isinstance(root, dict) else {}, budget or StepBudget())
    try:
        expansion.visit(descriptor, 1, follows=False)
        expansion.expand({"$ref": "#"}, 1)
    except OverflowError:
        raise SchemaMismatch(
            f"the schema {one_line(descriptor['name'])} is too large, or nested too deeply",
            fix="give it fewer fields or levels, or declare a part of it as `Any`",
            reason="size",
            expected=f"an expanded size of at most {STEPS_MAX}, and {LEVELS_MAX} levels",
            found="more",
        ) from None


class _Expansion:
    """Its methods raise `OverflowError` beyond a limit."""

    def __init__(self, root: Shape, budget: StepBudget) -> None:
        self._root = root
        self._budget = budget
        #: the references that lead to the current part
        self._outer: set[str] = set()

    def visit(self, part: object, level: int, *, follows: bool) -> None:
        """Charge for a part, and with `follows` also for the definitions that it refers to."""
        if isinstance(part, str):
            self._budget.spend(len(part) // CHARACTERS_PER_STEP)
        if not isinstance(part, dict | list | tuple):
            return
        if level > LEVELS_MAX:
            raise OverflowError
        self._budget.spend(level * max(1, len(part)))
        if not isinstance(part, dict):
            for item in part:
                self.visit(item, level + 1, follows=follows)
            return
        for name, member in part.items():
            self.visit(name, level, follows=False)
            if follows and name == "$ref" and isinstance(member, str):
                self.expand(part, level + 1)
            elif not (follows and name == "$defs" and part is self._root):
                self.visit(member, level + 1, follows=follows)

    def expand(self, reference: Shape, level: int) -> None:
        """Charge for the target of a reference. A recursion counts once more, and then ends."""
        text = reference["$ref"]
        try:
            target: object = resolve(reference, self._root)
        except LookupError, TypeError:
            target = None
        if not isinstance(target, dict):
            raise SchemaMismatch(
                f"not a valid JSON shape: the reference {one_line(text)} has no definition",
                expected="a member of $defs",
                found=one_line(text),
            )
        if text in self._outer:
            self.visit({name: part for name, part in target.items() if name != "$defs"}, level, follows=False)
            return
        self._outer.add(text)
        self.visit(target, level, follows=True)
        self._outer.remove(text)
