"""Records the shapes of the newest format level: `python -m tools.formats`. With `--check`, only compares.

The shapes of each level are in `integration/compatibility/levels`. A level can be recorded again until a
release has it. `docs/contributing/formats.md` describes what to do after that.
"""

import ast
import importlib
import re
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final, get_origin

import msgspec
from msgspec import inspect

from meshfold_core.formats import Format
from meshfold_core.record_codec import FIRST_LEVEL, NEWEST_LEVEL, VersionedCodec
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.sites.exchange import SiteCall

ROOT: Final = Path(__file__).parent.parent
COMPATIBILITY: Final = ROOT / "integration" / "compatibility"
#: The file in the folder of a release that contains its newest level.
LEVEL_FILE: Final = "format-level"
PACKAGES: Final = ("core", "security", "consensus", "mesh", "actors", "connectors", "ops")
#: The packages whose binary layouts and tables are Meshfold's own, and not those of another system.
#: Those of `actors` are recorded with `core`, whose engine reads and writes them, too.
_OWN_LAYOUTS: Final = {
    "core": ("meshfold_core.", "meshfold_actors."),
    "security": ("meshfold_security.",),
    "consensus": ("meshfold_consensus.",),
    "mesh": ("meshfold_mesh.",),
}
#: A mesh is stopped for the upgrade from this level, so no node has to understand its calls and messages.
STOPPED_LEVEL: Final = 3
STOPPED_RECORDS: Final = (
    "record call.",
    "record site_call.voters.",
    *(
        f"record message.{name}"
        for name in ("credit", "heartbeat", "member_list", "query", "response", "write")
    ),
    "record link.packet",
)
#: Records of earlier levels that this release does not read.
OBSOLETE_RECORDS: Final = (
    "record control.signer",
    "record pipeline.combined_results",
    "record pipeline.kept_results",
    "record pipeline.rewind_backlog",
)
_LAYOUT: Final = re.compile(r'"([<>](?:(?:\d*|\{[^}"]*\})[xcbBhHiIlLqQdfs?])+)"')
_TABLE: Final = re.compile(r"CREATE TABLE (?:IF NOT EXISTS )?([^;]*)")
_RUST_VERSION: Final = re.compile(r"const (\w*(?:VERSION|MAGIC)\w*): [^=]+= ([^;]+);")

#: The description of each format, by its title.
Shapes = dict[str, str]


@cache
def sources() -> dict[str, str]:
    """Return the source code of the packages, by module."""
    return {
        ".".join(path.relative_to(ROOT / package / "python").with_suffix("").parts): path.read_text()
        for package in PACKAGES
        for path in sorted((ROOT / package / "python").rglob("*.py"))
    }


@cache
def codecs() -> dict[str, VersionedCodec[Any]]:
    """Return the registered codecs by name: those in the constants of modules, including those of calls."""
    found: dict[str, VersionedCodec[Any]] = {}
    for module, source in sources().items():
        if re.search(r"import .*\b(Versioned|Site)?(Codec|Call)\b|^    Call,$", source, re.MULTILINE):
            for value in vars(importlib.import_module(module)).values():
                for codec in _codecs_in(value):
                    if found.setdefault(codec.name, codec) is not codec:
                        raise ValueError(f"two records have the name {codec.name}")
    return found


def _codecs_in(value: Any) -> Iterator[VersionedCodec[Any]]:
    is_table = issubclass(type(value), dict)
    for item in value.values() if is_table else [value]:
        if type(item) in (Call, SiteCall):
            yield from (item.request_codec, item.response_codec)
        elif isinstance(item, VersionedCodec):
            yield item


def _lines(label: str, kind: inspect.Type, outer: tuple[type, ...] = ()) -> Iterator[str]:
    """Describe a type, one field per line. Class names are omitted, because they are not encoded."""
    facts = msgspec.structs.asdict(kind)
    cls = facts.pop("cls", None)
    if cls in outer:
        yield f"{label}: recursion {outer.index(cls)}"
        return
    if isinstance(kind, inspect.FloatType):
        # Python caches equal annotations, so the order of imports decides between 1 and 1.0.
        facts = {name: float(bound) for name, bound in facts.items() if bound is not None}
    if isinstance(kind, inspect.EnumType):
        facts["values"] = [member.value for member in kind.cls]
    if isinstance(kind, inspect.StructType):
        facts["omit_defaults"] = (get_origin(kind.cls) or kind.cls).__struct_config__.omit_defaults
    children = [(_label(field), field.type) for field in facts.pop("fields", ())]
    children += [("item", item) for item in facts.pop("item_types", ())]
    # Python's cache of generic types makes the order of a union depend on the order of imports.
    children += [("case", case) for case in sorted(facts.pop("types", ()), key=_case_order)]
    nested = [name for name, fact in facts.items() if isinstance(fact, inspect.Type)]
    children += [(name.removesuffix("_type"), facts.pop(name)) for name in nested]
    options = (f" {name}={fact!r}" for name, fact in facts.items() if fact is not None and fact is not False)
    yield f"{label}: {type(kind).__name__.removesuffix('Type').lower()}{''.join(options)}"
    for name, child in children:
        yield from (f"  {line}" for line in _lines(name, child, outer if cls is None else (*outer, cls)))


def _case_order(case: inspect.Type) -> tuple[str, str]:
    return type(case).__name__, str(getattr(case, "tag", ""))


def _label(field: inspect.Field) -> str:
    if field.default is not msgspec.NODEFAULT:
        return f"{field.encode_name} = {msgspec.json.encode(field.default, order='deterministic').decode()}"
    return field.encode_name if field.required else f"{field.encode_name}?"


def record_shapes(registered: Mapping[str, VersionedCodec[Any]], level: int) -> Shapes:
    """Return the shapes that the codecs write and read at a level."""
    shapes: Shapes = {}
    for name, codec in registered.items():
        version = codec if level >= codec.since else codec.earlier_shape(level)
        if version is not None:
            label = f"{codec.encoding} since level {version.since}"
            shapes[f"record {name}"] = "\n".join(_lines(label, inspect.type_info(version.shape)))
    return shapes


def layout_shapes() -> Shapes:
    """Return the formats that have no codec: versions of files, binary layouts, and SQLite tables."""
    shapes = {f"file {kind.title}": f"version {kind.version}" for kind in Format}
    for package, prefixes in _OWN_LAYOUTS.items():
        texts = [text for module, text in sources().items() if module.startswith(prefixes)]
        lines = {re.sub(r"\{.*?\}", "N", layout) for text in texts for layout in _LAYOUT.findall(text)}
        lines.update(table for text in texts if "CREATE TABLE" in text for table in _tables(text))
        for path in (ROOT / package).glob("**/src/**/*.rs"):
            lines.update(
                f"{path.name} {name} = {value}" for name, value in _RUST_VERSION.findall(path.read_text())
            )
        shapes[f"layouts of {package}"] = "\n".join(sorted(lines))
    return shapes


def _tables(source: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from (" ".join(["table", *table.split()]) for table in _TABLE.findall(node.value))


def _path(folder: Path, level: int) -> Path:
    return folder / "levels" / f"{level}.txt"


def is_released(folder: Path, level: int) -> bool:
    """Return whether a release has a level, which freezes its formats."""
    return any(int(path.read_text()) >= level for path in folder.glob(f"*/{LEVEL_FILE}"))


def record(folder: Path, registered: Mapping[str, VersionedCodec[Any]], layouts: Shapes, newest: int) -> None:
    """Write the shapes of the newest level, unless a release has that level."""
    if not is_released(folder, newest):
        shapes = record_shapes(registered, newest) | layouts
        path = _path(folder, newest)
        path.parent.mkdir(exist_ok=True)
        path.write_text("\n".join(f"# {title}\n{shape}\n" for title, shape in sorted(shapes.items())))


def differences(
    folder: Path, registered: Mapping[str, VersionedCodec[Any]], layouts: Shapes, newest: int
) -> Iterator[str]:
    """Yield a message for each format that differs from its recorded shape, at any level."""
    for name, codec in registered.items():
        if codec.since > newest:
            yield f"record {name} needs level {codec.since}: raise NEWEST_LEVEL"
    for level in range(FIRST_LEVEL, newest + 1):
        path = _path(folder, level)
        recorded: Shapes = dict(
            re.findall(r"# (.*)\n(.+(?:\n.+)*)", path.read_text() if path.exists() else "")
        )
        actual = record_shapes(registered, level) | layouts
        is_frozen = level < newest or is_released(folder, level)
        fix = (
            "it needs a new level; see docs/contributing/formats.md"
            if is_frozen
            else "run `python -m tools.formats`"
        )
        for title in sorted(recorded | actual):
            # The source code shows only the newest layouts. The files of releases test the earlier ones.
            is_compared = level == newest or title.startswith("record ")
            if title.startswith(OBSOLETE_RECORDS) or (
                level == STOPPED_LEVEL and title.startswith(STOPPED_RECORDS)
            ):
                continue
            if is_compared and recorded.get(title) != actual.get(title):
                yield f"{title} differs from format level {level}: {fix}"


def main() -> None:
    """Run the command."""
    arguments = COMPATIBILITY, codecs(), layout_shapes(), NEWEST_LEVEL
    if "--check" not in sys.argv:
        record(*arguments)
    sys.exit("\n".join(differences(*arguments)) or None)


if __name__ == "__main__":
    main()
