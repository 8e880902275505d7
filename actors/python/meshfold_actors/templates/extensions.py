"""Templates from installed packages.

Each template is an entry point in the group `meshfold.templates`, with a name such as `signal.filter`. The
part before the dot is its family. The entry point names a subclass of `Actor` whose `Config` is a
`msgspec.Struct`. Its module is imported only when the template is requested. The class may have these
attributes:

- `example`: parameters with which it can be added;
- `needs`: the fields of `Effects` that it needs;
- `described_ports`: a description of its inputs and outputs, if they depend on the parameters.
"""

import functools
from typing import TYPE_CHECKING, Any, Final

import msgspec

from meshfold_actors.actor import Actor
from meshfold_actors.packages.loading import load_entry_point
from meshfold_actors.packages.package import MESHFOLD, Package, package_of
from meshfold_actors.ports import In, Out, Var, ports_of
from meshfold_actors.templates.entry import Entry
from meshfold_core.errors import WiringError

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

__all__ = ("extension", "extension_names", "template_packages")

GROUP: Final = "meshfold.templates"


@functools.cache
def _points() -> dict[str, list[EntryPoint]]:
    from importlib.metadata import entry_points

    points: dict[str, list[EntryPoint]] = {}
    for point in sorted(entry_points(group=GROUP), key=lambda point: point.name):
        if "." in point.name:
            points.setdefault(point.name, []).append(point)
    return points


def extension_names() -> list[str]:
    """Return the names of all installed templates, sorted. Nothing is imported."""
    return list(_points())


def template_packages() -> dict[Package, list[str]]:
    """Return the packages other than Meshfold that have templates, with their names. Nothing is imported."""
    packages: dict[Package, list[str]] = {}
    for name, points in _points().items():
        for package in map(package_of, points):
            if package.name != MESHFOLD.name:
                packages.setdefault(package, []).append(name)
    return dict(sorted(packages.items()))


def extension(name: str) -> Entry:
    """Import one of `extension_names`. Raises the errors of `load_entry_point`.

    :raises WiringError: also if two compatible packages have it, or it is not a template
    """
    points = _points()[name]
    point, *others = [own for own in points if not package_of(own).incompatibility] or points[:1]
    if others:
        raise WiringError(
            f"the template {name} is in {point.module} and in {others[0].module}",
            fix="uninstall one of the packages",
            item=name,
        )
    kind = load_entry_point(point, "template")
    is_actor = isinstance(kind, type) and issubclass(kind, Actor)
    if not is_actor or not issubclass(vars(kind).get("Config", object), msgspec.Struct):
        raise WiringError(
            f"{point.value} is not a template",
            fix="name a subclass of Actor whose own Config is a msgspec.Struct",
            item=name,
        )
    inputs, outputs = getattr(kind, "described_ports", (_words(kind, In), _words(kind, Out)))
    return Entry(
        name,
        lambda: kind,
        inputs,
        outputs,
        getattr(kind, "example", {}),
        getattr(kind, "needs", ()),
        package_of(point),
    )


def _words(kind: type[Actor], side: type[In[Any] | Out[Any]]) -> str:
    ports = ports_of(kind, side)
    return ", ".join(
        f"{own} {'any' if isinstance(port.of, Var) else port.schema.name.replace(', ', ',')}"
        for own, port in ports.items()
    )
