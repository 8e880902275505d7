"""The table `[shreddable]`, which names the routes whose keys can be erased."""

from collections.abc import Iterable
from typing import Final

from meshfold_core.model.address import Address
from meshfold_mesh.rules.document import Document

__all__ = ("parse_shreddable", "shreddable_table")

#: The maximum routes in the table. Each has an entry in every policy record.
ROUTES_MAX: Final = 512


def parse_shreddable(document: Document, value: object) -> tuple[Address, ...]:
    """Return the routes of the table.

    :raises ConfigError: if the table is invalid
    """
    table = document.table(("shreddable",), value, ("routes",))
    items = document.items(("shreddable", "routes"), table.get("routes", []))
    if len(items) > ROUTES_MAX:
        what = f"[shreddable] names {len(items)} routes, and the maximum is {ROUTES_MAX}"
        raise document.error(("shreddable",), what, "use keys instead of routes")
    addresses: list[Address] = []
    for place, item in items:
        text = document.typed(place, item, str)
        if set(text) & set("*>{}"):
            what = f"{text!r} is a pattern, but each shreddable route has keys of its own"
            raise document.error(place, what, "name each route")
        if "@" in text:
            raise document.error(place, "a route of another site cannot be shreddable", "remove it")
        with document.at(place):
            addresses.append(Address.parse(text))
    return tuple(dict.fromkeys(addresses))


def shreddable_table(addresses: Iterable[Address]) -> str:
    """Return the text of a table with these routes."""
    lines = "".join(f'    "{address.short}",\n' for address in addresses)
    return f"[shreddable]\nroutes = [\n{lines}]\n"
