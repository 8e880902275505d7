"""Parses the table `budgets` of a role or a link."""

from collections.abc import Mapping
from typing import Final

from meshfold_core.budget import Limit
from meshfold_mesh.base.sizes import parse_size
from meshfold_mesh.rules.document import Document
from meshfold_mesh.rules.lines import Place

__all__ = ("parse_budgets",)

AMOUNT_MAX: Final = 2**50
#: Saved rules of format level 3 can name this budget, which no longer exists.
_REMOVED: Final = "shreddable_routes"


def parse_budgets(
    document: Document, place: Place, owner: Mapping[str, object], limits: Mapping[str, Limit]
) -> tuple[tuple[str, int], ...]:
    """Return the name and the amount of each budget that a role or a link raises.

    :param owner: the table of the role or link, which is at `place`
    :raises ConfigError: if a budget is unknown, or its value is invalid or below the default
    """
    place = (*place, "budgets")
    given = document.table(place, owner.get("budgets", {}))
    table = document.table(place, {name: given[name] for name in given if name != _REMOVED}, limits)
    return tuple(
        (name, _amount(document, (*place, name), value, limits[name])) for name, value in table.items()
    )


def _amount(document: Document, place: Place, value: object, limit: Limit) -> int:
    """Return the amount for a value. The value of a rate is per second, and the amount is its burst."""
    if isinstance(value, str) and limit.name.endswith("bytes"):
        with document.at(place):
            value = parse_size(value)
    default = limit.per_s or limit.amount
    if type(value) is not int or not default <= value <= AMOUNT_MAX:
        unit = limit.unit + (" per second" if limit.per_s else "")
        raise document.error(
            place,
            f"{limit.name} must be a whole number of {unit}, from {default:.15g} to {AMOUNT_MAX}",
            "a budget cannot be lower than its default",
        )
    return round(value * limit.amount / default)
