"""Write the reference of the Python API from the docstrings, as Markdown that needs no build. `--check` only compares."""

from __future__ import annotations

import importlib
import inspect
import re
import sys
from collections.abc import Iterator
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import public_api

ROOT = Path(__file__).resolve().parent.parent
FOLDER = ROOT / "docs/reference/api"
#: Packages that only Meshfold itself uses.
INTERNAL = re.compile(r"meshfold\.(core\.(schema|actors\.)|mesh\.(?!packs$|work$|networks$))")
#: Classes that users get from a method or an attribute, and never import.
RETURNED = {
    "meshfold.core": (
        "flow.flow.Flow",
        "shapes.shapes.Shapes",
        "payloads.payloads.Payloads",
        "links.links.Links",
    ),
    "meshfold.mesh": ("rpc.election.Election", "rpc.control_log.NodeLog", "local.LocalMesh"),
}


def packages() -> dict[str, dict[str, Any]]:
    """Return the public things of each package by name."""
    found: dict[str, dict[str, Any]] = {}
    for package, init in sorted(public_api.packages(ROOT)):
        if public_api.exported(init) and not INTERNAL.match(package):
            paths = (
                f"{package}.{name}".rpartition(".")
                for name in (*public_api.exported(init), *RETURNED.get(package, ()))
            )
            found[package] = {name: getattr(importlib.import_module(home), name) for home, _, name in paths}
    return found


@cache
def programs() -> dict[str, set[str]]:
    """Return the words in the code of each page and example, by a reference to it."""
    code = {
        f"[{path.stem}](../../{path.relative_to(ROOT / 'docs').as_posix()})": "".join(
            re.findall(r"```python\n(.*?)```", path.read_text("utf-8"), re.DOTALL)
        )
        for path in sorted(ROOT.glob("docs/*/*.md"), key=lambda path: (path.parent.name != "guide", path))
    }
    code |= {
        f"`{path.relative_to(ROOT).as_posix()}`": path.read_text("utf-8")
        for path in sorted(ROOT.glob("examples/[0-9]*/*.py"))
    }
    imports = re.compile(r"^from meshfold\S* import (\([^)]*|.*)", re.MULTILINE)
    return {where: set(re.findall(r"\w+", " ".join(imports.findall(text)))) for where, text in code.items()}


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
        parts.append(re.sub(r"(`[^`]*`)|\[", lambda found: found[1] or r"\[", part))
    return re.sub(r"(^- .*(?:\n .*)*)\n(?=\n- )", r"\1", "\n\n".join(parts), flags=re.MULTILINE)


def signature(name: str, thing: Any) -> str:
    """Return how a function or class is called, or nothing if Python does not know."""
    if inspect.isclass(thing) and (hasattr(thing, "__members__") or getattr(thing, "_is_protocol", False)):
        return ", ".join(f"`{member}`" for member in getattr(thing, "__members__", ()))
    try:
        found = inspect.signature(thing)
    except (TypeError, ValueError):
        return ""
    text = re.sub(r"(: |-> )(['\"])(.*?)\2", r"\1\3", str(found))
    text = re.sub(r"ForwardRef\('(.*?)'\)", r"\1", text)
    text = re.sub(r"<function .*? at 0x\w+>|<[^<>]*>+", "...", re.sub(r"^\(self(, /)?(, )?", "(", text))
    text = re.sub(r"\b(meshfold|typing|collections)(\.[a-z_]+)*\.", "", text)
    return f"`{'await ' if inspect.iscoroutinefunction(thing) else ''}{name}{text.removesuffix(' -> None')}`"


def members(kind: type) -> Iterator[tuple[str, Any]]:
    """Yield the documented methods and properties that a class has from Meshfold."""
    ours = [base for base in kind.__mro__ if base.__module__.startswith("meshfold")]
    for name in sorted({name for base in ours for name in vars(base) if not name.startswith("_")}):
        member = getattr(kind, name, None)
        attribute = isinstance(member, property | cached_property) or inspect.isgetsetdescriptor(member)
        if (attribute or inspect.isroutine(member)) and member.__doc__:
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
    if used := [where for where, words in programs().items() if name in words]:
        yield f"Example: {used[0]}."
    for member_name, member in members(thing) if inspect.isclass(thing) else ():
        yield from (f"### {name}.{member_name}", signature(member_name, member), prose(member))


def pages() -> dict[str, str]:
    """Return the text of each page by the name of its file."""
    found = {"index.md": "# Python API\n\nWritten from the docstrings by `tools/api_pages.py`.\n\n"}
    for package, things in packages().items():
        file, about = f"{package.removeprefix('meshfold.')}.md", prose(importlib.import_module(package))
        parts = [part for name in sorted(things) for part in section(name, things[name]) if part]
        found[file] = "\n\n".join([f"# {package}", about, *parts]) + "\n"
        found["index.md"] += f"- [{package}]({file}): {' '.join(about.split(chr(10) * 2)[0].split())}\n"
    return found


def main() -> int:
    """Write the pages, or name those that are outdated."""
    wanted, present = pages(), {path.name: path.read_text("utf-8") for path in FOLDER.glob("*.md")}
    if "--check" in sys.argv[1:]:
        stale = sorted(name for name in wanted | present if wanted.get(name) != present.get(name))
        sys.stdout.writelines(f"{name} is outdated: run python tools/api_pages.py\n" for name in stale)
        return int(bool(stale))
    for name in present.keys() - wanted.keys():
        (FOLDER / name).unlink()
    for name, text in wanted.items():
        (FOLDER / name).write_text(text, "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
