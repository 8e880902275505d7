"""Write the reference of the Python API from the docstrings, as Markdown that needs no build.

`--check` only compares.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import sys
from collections.abc import Iterator
from functools import cache, cached_property
from pathlib import Path
from typing import Any

from tools import public_api

ROOT = Path(__file__).resolve().parent.parent
FOLDER = ROOT / "docs/reference/api"
EXAMPLES_MAX = 2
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
RETURNED_ABOUT = """# Types that calls return

A program gets these from a call or an attribute, such as `graph.flow`, and does not make them.
For an annotation, import one
from the package that its section names."""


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


def prose(thing: Any) -> str:
    """Return a docstring as Markdown."""
    text = inspect.cleandoc(thing.__doc__ or "")
    parts = []
    for part in re.split(r"\n\n+|\n(?=:param|:raises|:returns)", text):
        if part.startswith(">>>"):
            parts.append(f"```pycon\n{part}\n```")
            continue
        part = re.sub(r"^:param ([^:]+):", r"- `\1`:", part)
        part = re.sub(r"^:raises ([^:]+):", r"- Raises `\1`", part).replace(":returns:", "- Returns")
        parts.append(re.sub(r"(`[^`]*`)|\[", lambda match: match[1] or r"\[", part))
    return re.sub(r"(^- .*(?:\n .*)*)\n(?=\n- )", r"\1", "\n\n".join(parts), flags=re.MULTILINE)


def signature(name: str, thing: Any) -> str:
    """Return how a function or class is called, or nothing if Python does not know."""
    if inspect.isclass(thing) and (hasattr(thing, "__members__") or getattr(thing, "_is_protocol", False)):
        return ", ".join(f"`{member}`" for member in getattr(thing, "__members__", ()))
    try:
        parameters = inspect.signature(thing)
    except (TypeError, ValueError):
        return ""
    text = re.sub(r"(: |-> )(['\"])(.*?)\2", r"\1\3", str(parameters))
    text = re.sub(r"ForwardRef\('(.*?)'\)", r"\1", text)
    text = re.sub(r"<function .*? at 0x\w+>|<[^<>]*>+", "...", re.sub(r"^\(self(, /)?(, )?", "(", text))
    text = re.sub(r"\b(meshfold\w*|typing|collections)(\.[a-z_]+)*\.", "", text)
    return f"`{'await ' if inspect.iscoroutinefunction(thing) else ''}{name}{text.removesuffix(' -> None')}`"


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


def section(name: str, thing: Any) -> Iterator[str]:
    """Yield the paragraphs about one name."""
    yield f"## {name}"
    if inspect.isclass(thing) or inspect.isroutine(thing):
        yield from (signature(name, thing), prose(thing))
    elif isinstance(thing, int | float | str):
        yield f"`{name} = {thing!r}`"
    else:
        yield (
            "A type alias." if hasattr(thing, "__args__") else f"A constant of type `{type(thing).__name__}`."
        )
    if where := examples().get(id(thing)):
        yield f"Example: {'; '.join(where[:EXAMPLES_MAX])}."
    for member_name, member in members(thing) if inspect.isclass(thing) else ():
        yield from (f"### {name}.{member_name}", signature(member_name, member), prose(member))


def pages() -> dict[str, str]:
    """Return the text of each page by the name of its file."""
    texts = {"index.md": "# Python API\n\nWritten from the docstrings by `tools/api_pages.py`.\n\n"}
    everyday = ", ".join(f"`{name}`" for name in importlib.import_module("meshfold").__all__)
    texts["index.md"] += (
        "`import meshfold as mf` has `mf.__version__` and the everyday names of these packages:"
        f" {everyday}.\n\n"
    )
    for package, things in packages().items():
        file = f"{package.removeprefix('meshfold.')}.md"
        about = prose(importlib.import_module(package))
        parts = [part for name in sorted(things) for part in section(name, things[name]) if part]
        texts[file] = "\n\n".join([f"# {package}", about, *parts]) + "\n"
        texts["index.md"] += f"- [{package}]({file}): {' '.join(about.split(chr(10) * 2)[0].split())}\n"
    parts = [RETURNED_ABOUT]
    for package, things in returned().items():
        for name, thing in things.items():
            title, *rest = section(name, thing)
            parts += [title, f"In `{package}`.", *filter(None, rest)]
    texts["returned.md"] = "\n\n".join(parts) + "\n"
    texts["index.md"] += (
        "- [Types that calls return](returned.md): rows of queries, descriptions, and the parts of a graph.\n"
    )
    return texts


def main() -> int:
    """Write the pages, or name those that are outdated."""
    wanted = pages()
    present = {path.name: path.read_text("utf-8") for path in FOLDER.glob("*.md")}
    if "--check" in sys.argv[1:]:
        stale = sorted(name for name in wanted | present if wanted.get(name) != present.get(name))
        sys.stdout.writelines(f"{name} is outdated: run python -m tools.api_pages\n" for name in stale)
        return int(bool(stale))
    for name in present.keys() - wanted.keys():
        (FOLDER / name).unlink()
    for name, text in wanted.items():
        (FOLDER / name).write_text(text, "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
