"""The catalog of templates: actors that are ready to use. The README of this folder says how to add one."""

from __future__ import annotations

import functools
import importlib
from typing import Any, Final

from meshfold.core.actors.actor import Blueprint
from meshfold.core.actors.catalog.entry import Entry, Parameter, TemplateInfo
from meshfold.core.actors.names import check_type, unknown

__all__ = ("Parameter", "TemplateInfo", "template", "templates")

#: The modules that define templates. They are imported in this order, and only as far as needed.
_GROUPS: Final = ("routing", "numbers", "lists", "values", "timers", "machine", "streams", "files", "http")


def template(name: str, /, **parameters: Any) -> Blueprint:
    """Return an actor of the catalog, to be added to networks any number of times.

    `docs/reference/templates.md` describes all templates.

    >>> net = Network(graph, "desk")
    >>> net.add("double", template("multiply", b=2.0))
    >>> net.start()
    >>> net.publish("double.a", 21.0)
    >>> graph.latest(net.route("double.out")).value
    42.0


    :param parameters: plain data, expressions and paths. `Network.add` checks their values
    :raises WiringError: if there is no such template or parameter, or a value is not plain data
    """
    check_type("the name of a template", name)
    for group in _GROUPS:
        if name in _entries(group):
            return _entries(group)[name].blueprint(parameters)
    raise unknown("template", name, [known for group in _GROUPS for known in _entries(group)])


def templates() -> tuple[TemplateInfo, ...]:
    """Return the descriptions of all templates, group by group. No actor is made.

    >>> next(info.outputs for info in templates() if info.name == "branch")
    {'yes': 'T', 'no': 'T'}
    """
    return tuple(entry.info(group) for group in _GROUPS for entry in _entries(group).values())


@functools.cache
def _entries(group: str) -> dict[str, Entry]:
    defined = vars(importlib.import_module(f"{__name__}.{group}")).values()
    return {entry.name: entry for entry in defined if isinstance(entry, Entry)}
