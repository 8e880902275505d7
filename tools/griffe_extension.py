"""Adapt mkdocstrings to this repository's public names and docstrings. `mkdocs.yml` loads this extension."""

import gc
import re
from typing import Any

import griffe

from tools import public_objects

EXAMPLES_MAX = 2


def markdown(docstring: str) -> str:
    """Return a docstring as Markdown.

    Griffe's Sphinx parser drops fields with several names, and joins an example to the field before it.
    """
    parts = []
    for part in re.split(r"\n\n+|\n(?=:param|:raises|:returns)", docstring):
        if part.startswith(">>>"):
            parts.append(f"```pycon\n{part}\n```")
            continue
        part = re.sub(r"^:param ([^:]+):", r"- `\1`:", part)
        part = re.sub(r"^:raises ([^:]+):", r"- Raises `\1`", part).replace(":returns:", "- Returns")
        parts.append(re.sub(r"(`[^`]*`)|\[", lambda match: match[1] or r"\[", part))
    return re.sub(r"(^- .*(?:\n .*)*)\n(?=\n- )", r"\1", "\n\n".join(parts), flags=re.MULTILINE)


def definition(member: griffe.Object | griffe.Alias) -> griffe.Object:
    """Return the object that a name refers to."""
    return member.final_target if isinstance(member, griffe.Alias) else member


def fields(kind: griffe.Class) -> str:
    """List the fields of a struct or the members of an enum, which no constructor shows."""
    if "__init__" in kind.all_members:
        return ""
    return ", ".join(
        f"`{field.source.strip() if field.annotation else name}`"
        for name, member in kind.all_members.items()
        if isinstance(field := definition(member), griffe.Attribute)
        and not name.startswith("_")
        and "property" not in field.labels
    )


def add_native_docstrings(target: griffe.Class, kind: type) -> None:
    """Add the docstrings that are only in the Rust sources, and not in the engine's stub."""
    declared = target.all_members
    for name, member in public_objects.members(kind):
        stub = definition(declared[name])
        stub.docstring = stub.docstring or griffe.Docstring(markdown(member.__doc__), parent=stub)


def complete(target: griffe.Object, thing: object) -> None:
    """Add fields and links to examples to a docstring, and hide the members that only Meshfold uses."""
    parts = [target.docstring.value if target.docstring else ""]
    if isinstance(target, griffe.Class) and isinstance(thing, type):
        parts.append(fields(target))
        add_native_docstrings(target, thing)
        for name, member in target.members.items():
            if f"{target.name}.{name}" in public_objects.HIDDEN:
                member.docstring = None
    if examples := public_objects.examples().get(id(thing)):
        parts.append(f"Example: {'; '.join(examples[:EXAMPLES_MAX])}.")
    target.docstring = griffe.Docstring("\n\n".join(filter(None, parts)), parent=target)


class PublicNames(griffe.Extension):
    """Shows each module's exported names and returned types."""

    def __init__(self) -> None:
        # Collections would repeatedly scan the model of all packages, which lives until the build ends.
        gc.set_threshold(1_000_000)

    def on_instance(self, *, obj: griffe.Object, **kwargs: Any) -> None:
        if obj.docstring:
            obj.docstring.value = markdown(obj.docstring.value)

    def on_class_members(self, *, cls: griffe.Class, **kwargs: Any) -> None:
        # Griffe drops a method that has only overloads, as in a stub.
        for name, overloads in cls.overloads.items():
            if overloads and name not in cls.members:
                cls.set_member(name, overloads[0])

    def on_package(self, *, pkg: griffe.Module, **kwargs: Any) -> None:
        if pkg.name != "meshfold":
            return
        for package, things in [*public_objects.packages().items(), *public_objects.returned().items()]:
            for name, thing in things.items():
                member = pkg.modules_collection[f"{package}.{name}"]
                member.public = True
                complete(definition(member), thing)
