"""The catalog of templates, which are ready-made actors.

The README in this folder explains how to add one.
"""

import contextlib
import functools
import importlib
from collections.abc import Iterable
from typing import Any, Final

from meshfold_actors.actor import Blueprint
from meshfold_actors.names import check_type, unknown
from meshfold_actors.templates.entry import Entry, Parameter, TemplateInfo
from meshfold_actors.templates.extensions import extension, extension_names
from meshfold_core.errors import WiringError

__all__ = ("Parameter", "TemplateInfo", "effects_of", "template", "template_names", "templates")

#: The modules that define templates. They are imported in this order, and only as far as needed.
_GROUPS: Final = (
    "routing",
    "numbers",
    "lists",
    "values",
    "timers",
    "operators",
    "machine",
    "streams",
    "files",
    "http",
)


def template(name: str, /, **parameters: Any) -> Blueprint:
    """Return a ready-made actor from the catalog. It can be added to networks any number of times.

    `docs/reference/templates.md` describes the built-in templates. A dotted name such as `signal.filter`
    refers to the standard library (`docs/reference/library.md`) or to another installed package.

    >>> net = Network(graph, "desk")
    >>> net.add("double", template("multiply", b=2.0))
    >>> net.start()
    >>> net.publish("double.a", 21.0)
    >>> graph.latest(net.route("double.out")).value
    42.0

    :param parameters: plain data, expressions and paths. `Network.add` checks their values
    :raises WiringError: if there is no such template or parameter, a value is not plain data, the template
        needs an extra that is not installed, or its package is incompatible or cannot be imported
    """
    check_type("the name of a template", name)
    entry = _find(name)
    if entry is None:
        raise unknown("template", name, template_names())
    return entry.blueprint(parameters)


def templates(family: str | None = None) -> tuple[TemplateInfo, ...]:
    """Return the descriptions of the built-in templates, by group, without creating any actors.

    >>> next(info.outputs for info in templates() if info.name == "branch")
    {'yes': 'T', 'no': 'T'}

    :param family: describe the installed templates of this family instead, such as `signal`.
        This imports their libraries
    :raises WiringError: if there is no such family, its extra is not installed, or its package is
        incompatible or cannot be imported
    """
    if family is None:
        return tuple(entry.info(group) for group in _GROUPS for entry in _entries(group).values())
    families = {name: name.partition(".")[0] for name in extension_names()}
    if family not in families.values():
        raise unknown("family of templates", family, sorted(set(families.values())))
    return tuple(extension(name).info(family) for name in families if families[name] == family)


def template_names() -> list[str]:
    """Return the names of all templates, also of those whose extra is not installed."""
    return [*(name for group in _GROUPS for name in _entries(group)), *extension_names()]


def effects_of(uses: Iterable[str]) -> list[str]:
    """Return the fields of `Effects` that some templates need, sorted.
    Other names, and those that cannot be loaded, add none.
    """
    effects: set[str] = set()
    for name in uses:
        with contextlib.suppress(WiringError):
            entry = _find(name)
            effects.update(() if entry is None else entry.effects)
    return sorted(effects)


def _find(name: str) -> Entry | None:
    if "." in name:
        return extension(name) if name in extension_names() else None
    return next((_entries(group)[name] for group in _GROUPS if name in _entries(group)), None)


@functools.cache
def _entries(group: str) -> dict[str, Entry]:
    defined = vars(importlib.import_module(f"{__name__}.{group}")).values()
    return {entry.name: entry for entry in defined if isinstance(entry, Entry)}
