"""Check the layers of the engine (`core/src`), as import-linter does for Python.

A top-level module may use the modules of its own layer and of lower ones, but not in a cycle.
The check needs no build. It prints one line for each problem, and exits with 1 if there is one.
"""

import graphlib
import itertools
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

SOURCES = Path(__file__).resolve().parent.parent / "core/src"
#: The highest layer comes first.
LAYERS = (
    "engine",
    "node",
    "operator",
    "decoder expr",
    "counters inlet mailbox ring trace",
    "chunk item lightweight_event value",
    "batch gap inheritance outage progress rows",
    "event key origin taint text trace_context",
    "encoding format_level hash ids json number payload registry tag zone",
)

_TOKEN = re.compile(
    r"""//[^\n]* | /\*.*?\*/
    | [bc]?r(\#*)".*?"\1 | [bc]?"(?:\\.|[^"\\])*" | b?'(?:\\.|[^'\\])'
    | \w+ | :: | \S""",
    re.VERBOSE | re.DOTALL,
)
#: Serde's attributes have paths in strings.
_QUOTED_PATH = re.compile(r'"((?:crate|super)(?:::\w+)+)"')

type ModulePath = tuple[str, ...]


def _tokens(source: str) -> Iterator[str]:
    for match in _TOKEN.finditer(source):
        if quoted := _QUOTED_PATH.fullmatch(match[0]):
            yield from _tokens(quoted[1])
        elif not match[0].startswith(("//", "/*")):
            yield match[0]


def _read_path(tokens: Sequence[str], at: int, module: ModulePath, paths: list[ModulePath]) -> int:
    """Add the absolute paths of a path or a `use` tree in `module`, and return the index behind it."""
    match tokens[at]:
        case "{":
            at += 1
            while tokens[at] != "}":
                at = _read_path(tokens, at, module, paths)
                at += 2 * (tokens[at] == "as")
                at += tokens[at] == ","
            return at + 1
        case "crate":
            module = ()
        case "super":
            module = module[:-1]
        case "self":
            pass
        case name:
            module = (*module, name)
    if tokens[at + 1] == "::":
        return _read_path(tokens, at + 2, module, paths)
    paths.append(module)
    return at + 1


def used_names(source: str, module: ModulePath) -> set[str]:
    """Return the names in the crate's root that a file uses. The root itself counts as `crate`."""
    tokens = [*_tokens(source), ";"]
    scopes = [module]
    paths: list[ModulePath] = []
    at = 0
    while at < len(tokens):
        word = tokens[at]
        if word in ("crate", "super") and tokens[at + 1] in ("::", "as"):
            at = _read_path(tokens, at, scopes[-1], paths)
            continue
        if word == "{":
            scopes.append((*scopes[-1], tokens[at - 1]) if tokens[at - 2] == "mod" else scopes[-1])
        elif word == "}":
            scopes.pop()
        at += 1
    return {path[0] if path else "crate" for path in paths}


def problems(sources: Path = SOURCES, layers: Sequence[str] = LAYERS) -> Iterator[str]:
    """Yield each upward import, and one cycle if there are any."""
    depths = {name: depth for depth, layer in enumerate(layers) for name in layer.split()}
    imports: dict[str, dict[str, Path]] = {}
    for file in sorted(set(sources.rglob("*.rs")) - {sources / "lib.rs"}):
        path = file.relative_to(sources)
        module = path.parent.parts if path.stem == "mod" else path.with_suffix("").parts
        used = used_names(file.read_text(encoding="utf-8"), module) - {module[0]}
        imports.setdefault(module[0], {}).update(dict.fromkeys(sorted(used), path))
    for name in sorted(imports.keys() ^ depths.keys()):
        yield f"{name}: LAYERS in tools/engine_layers.py must list exactly the top-level modules"
    for name, used_modules in imports.items():
        for other, path in used_modules.items():
            if other not in imports:
                yield f"{path}: `{other}` hides the module that it comes from; name that module"
            elif name in depths and depths.get(other, len(layers)) < depths[name]:
                yield f"{path}: {name} uses {other}, which is in a higher layer; move down what it needs"
    try:
        graphlib.TopologicalSorter(imports).prepare()
    except graphlib.CycleError as error:
        steps = itertools.pairwise(reversed(error.args[1]))
        yield "cycle: " + ", ".join(f"{imports[name][other]} uses {other}" for name, other in steps)


def main() -> int:
    """Check the engine."""
    lines = list(problems())
    sys.stdout.writelines(f"{line}\n" for line in lines)
    return 1 if lines else 0


if __name__ == "__main__":
    sys.exit(main())
