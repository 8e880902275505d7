"""The public classes and functions, their members, and the examples that use them."""

import ast
import importlib
import inspect
import re
from collections.abc import Iterator
from functools import cache, cached_property
from pathlib import Path
from typing import Any

from tools import public_api

ROOT = Path(__file__).resolve().parent.parent
#: Members that only Meshfold itself uses.
HIDDEN = {
    "NodeAdmin.change_policy",
    "NodeAdmin.list_voters",
    "NodeAdmin.member",
    "NodeAdmin.record_unsigned_pack",
    "NodeAdmin.now_ms",
    "NodeAdmin.policy",
    "NodeAdmin.queue",
    "NodeAdmin.require_any_grant",
    "NodeAdmin.store",
    "NodeAdmin.task",
    "NodeAdmin.voters",
    "NodeDiagnostics.inspector",
    "NodeDiagnostics.diagnostics.transport",
    "Stream.poll",
    "Stream.wait",
}


def packages() -> dict[str, dict[str, Any]]:
    """Return the public things of each package by name."""
    return {
        package: {name: getattr(importlib.import_module(package), name) for name in names}
        for package, _ in sorted(public_api.packages())
        if (names := public_api.exported(package))
    }


def returned() -> dict[str, dict[str, Any]]:
    """Return the returned types of each package by name."""
    public = {id(thing) for things in packages().values() for thing in things.values()}
    types: dict[str, dict[str, Any]] = {}
    for package, path in sorted(public_api.packages()):
        for name in public_api.returned(path):
            thing = getattr(importlib.import_module(package), name)
            if id(thing) not in public:
                types.setdefault(package, {})[name] = thing
    return types


def documented() -> dict[str, Any]:
    """Return all that the reference describes, by name."""
    groups = [*returned().values(), *packages().values()]
    return {name: thing for things in groups for name, thing in things.items()}


def programs() -> Iterator[tuple[str, str]]:
    """Yield the code that tests run, each with a reference to it: sections of the manual, then examples."""
    for path in sorted(ROOT.glob("docs/*/*.md"), key=lambda path: (path.parent.name != "recipes", path)):
        for part in re.split(r"^##? (?=.*\n\n)", path.read_text("utf-8"), flags=re.MULTILINE)[1:]:
            title = part.partition("\n")[0]
            anchor = "-".join(re.sub(r"[^\w\- ]", "", title.lower()).split())
            link = f"[{title}](../../{path.parent.name}/{path.name}#{anchor})"
            yield link, "".join(re.findall(r"```py(?:thon)?\n(.*?)```", part, re.DOTALL))
    for path in sorted(ROOT.glob("examples/*/*/*.py")):
        yield f"`{path.relative_to(ROOT).as_posix()}`", path.read_text("utf-8")


def used(code: str) -> Iterator[Any]:
    """Yield what a program imports from Meshfold and then uses."""
    nodes = list(ast.walk(ast.parse(code)))
    words = {node.id for node in nodes if isinstance(node, ast.Name)}
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "mf":
            yield getattr(importlib.import_module("meshfold"), node.attr)
        if isinstance(node, ast.ImportFrom) and (home := node.module or "").startswith(
            ("meshfold.", "meshfold_")
        ):
            module = importlib.import_module(home)
            yield from (
                getattr(module, alias.name) for alias in node.names if (alias.asname or alias.name) in words
            )


@cache
def examples() -> dict[int, list[str]]:
    """Return references to the programs that use a thing, by its `id`. Several things have the same name."""
    users: dict[int, list[str]] = {}
    for where, code in programs():
        for identity in set(map(id, used(code))):
            users.setdefault(identity, []).append(where)
    return users


def has_example(thing: Any) -> bool:
    """Whether a program of the manual uses the thing, or its own docstring has an example."""
    own = inspect.isclass(thing) or inspect.isroutine(thing)
    return id(thing) in examples() or (own and ">>>" in (thing.__doc__ or ""))


def members(kind: type) -> Iterator[tuple[str, Any]]:
    """Yield the documented methods and properties that a class has from Meshfold."""
    ours = [base for base in kind.__mro__ if base.__module__.startswith("meshfold")]
    for name in sorted({name for base in ours for name in vars(base) if not name.startswith("_")}):
        member = getattr(kind, name, None)
        attribute = isinstance(member, property | cached_property) or inspect.isgetsetdescriptor(member)
        if (
            (attribute or inspect.isroutine(member))
            and member.__doc__
            and f"{kind.__name__}.{name}" not in HIDDEN
        ):
            yield name, member
