"""Translates the conditions of reflow to the text of expressions."""

from typing import Any, Final, Literal

import msgspec

from meshfold_actors.reflow.settings import choose, no_equivalent

__all__ = ("Rule", "Rules", "field_of")

#: `x` is what is tested, and `v` the value of the rule.
_OPERATORS: Final = {
    name: text
    for names, text in {
        "is equals": "{x} == {v!r}",
        "is_not": "{x} != {v!r}",
        "greater_than gt": "{x} > {v!r}",
        "less_than lt": "{x} < {v!r}",
        "greater_equal gte": "{x} >= {v!r}",
        "less_equal lte": "{x} <= {v!r}",
        "between": "{x} >= {v[0]!r} and {x} <= {v[1]!r}",
        "contains": "contains({x}, {v!r})",
        "not_contains": "not contains({x}, {v!r})",
        "in": "{x} in {v!r}",
        "not_in": "{x} not in {v!r}",
        "empty is_empty": "{x} in [None, '', [], {{}}]",
        "not_empty": "{x} not in [None, '', [], {{}}]",
        "not_null": "{x} != None",
        "truthy": "{x} not in [None, False, 0, '']",
    }.items()
    for name in names.split()
}


def field_of(name: str | None, of: str = "value") -> str:
    """Return the expression for a field. Without a name, that of the whole value."""
    return f"{of}[{name!r}]" if name else of


class Rule(msgspec.Struct):
    """One comparison."""

    operator: str = "is"
    field: str | None = None
    value: Any = None

    def text(self, of: str = "value") -> str:
        """Return the condition. As in reflow, it is false if the field is missing."""
        if self.operator == "between" and not (isinstance(self.value, list) and len(self.value) == 2):
            raise no_equivalent(f"between {self.value!r}")
        tested = field_of(self.field, of)
        test = choose("operator", self.operator, _OPERATORS).format(x=tested, v=self.value)
        return f"exists({tested}) and {test}" if self.field else test


class _Group(msgspec.Struct):
    connector: Literal["AND", "OR"] = "AND"
    rules: list[Rule] = []


class _Action(msgspec.Struct):
    value: Any
    key: str = ""
    port: str = ""


class _Actions(msgspec.Struct, rename="camel"):
    set_property: list[_Action] = []
    set_output: list[_Action] = []


class Rules(msgspec.Struct):
    """Groups of rules. With `IF` all groups must hold, and with `OR` one."""

    type: Literal["IF", "OR"] = "IF"
    groups: list[_Group] = []
    actions: _Actions = msgspec.field(default_factory=_Actions)

    @property
    def combine(self) -> str:
        """The operator between the groups."""
        return "and" if self.type == "IF" else "or"

    def conditions(self) -> list[str]:
        """Return the condition of each group."""
        return [
            f" {group.connector.lower()} ".join(rule.text() for rule in group.rules)
            or str(group.connector == "AND")
            for group in self.groups
        ]
