"""Every command, option, attribute and parameter that a message recommends exists.

The check is static, so it also covers the errors that no test raises. It reads the string literals of all
packages, except docstrings. Commands are also checked in docstrings, documents, scripts and the chart.
"""

import ast
import functools
import pkgutil
import re
import subprocess
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import meshfold
from meshfold.core import Graph
from meshfold_ops.cli.app import command_tree
from tools import public_objects

pytestmark = pytest.mark.slow

#: Stands for an interpolated value of an f-string.
VALUE = "§"
#: A command in backticks, or after a colon or a verb. It ends at punctuation.
COMMAND = re.compile(r"(?:`|: +|\brun |\bwith )meshfold ((?:[^`;,:#()\n.]|\.(?=\S))+)")
#: A command in a document: in backticks, after a prompt or in an example, or at the start of a line.
DOCUMENTED = re.compile(r"(?:`|[$#] |\$\(|Example: | -- |^ *)meshfold ((?:[^`;|#()<>&\n])+)", re.MULTILINE)
#: These name the commands of earlier releases.
HISTORY = ("CHANGELOG.md", "integration/compatibility/")
#: An option that is handled before the commands, and a label of the wire protocol.
OTHER = ("--version", "tunnel 1")
OPTION = re.compile(r"(?<![\w-])--[a-z][a-z-]*[a-z](?![\w§-])")
DOTTED = re.compile(r"(?<![\w./§$-])[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)+")
PARAMETER = re.compile(r"(?<![\w./§$?&-])([a-z_]+)=(?!=)")
FILE_SUFFIXES = (".toml", ".json", ".py", ".log")
#: The variable names that messages use for instances, and the names of their classes.
INSTANCES = {
    "graph": "Graph",
    "node": "Node",
    "net": "Network",
    "tick": "Tick",
    "event": "Event",
    "route": "Route",
    "schema": "Schema",
    "mesh": "SimulatedMesh",
    "lease": "Lease",
}
#: Names that look like Python or like our options, but belong to something else.
FOREIGN = {
    "meshfold.clock": "a WebAssembly import",
    "meshfold.random": "a WebAssembly import",
    "--max-bytes": "an option of the nats command",
    "--container": "an option of kubectl",
    "mesh.restore": "a value of the Helm chart",
    "omit_defaults": "an option of msgspec",
    **dict.fromkeys(("ns", "nsu", "i", "g"), "a part of an OPC UA node id"),
}


def literals(node: ast.AST, *, is_advice: bool = False) -> Iterator[tuple[int, str, bool]]:
    """Yield the line and text of each string literal, and whether it is part of an error or of a `fix`."""
    match node:
        case ast.Expr(value=ast.Constant()):
            return
        case ast.Constant(value=str(text)):
            yield node.lineno, text, is_advice
            return
        case ast.JoinedStr(values=parts):
            texts = (str(part.value) if isinstance(part, ast.Constant) else VALUE for part in parts)
            yield node.lineno, "".join(texts), is_advice
            return
        case ast.Raise() | ast.keyword(arg="fix") | ast.Assign(targets=[ast.Name(id="fix")]):
            is_advice = True
    for child in ast.iter_child_nodes(node):
        yield from literals(child, is_advice=is_advice)


@functools.cache
def sources() -> dict[Path, ast.Module]:
    paths = sorted(public_objects.ROOT.glob("*/python/meshfold_*/**/*.py"))
    return {path.relative_to(public_objects.ROOT): ast.parse(path.read_text("utf-8")) for path in paths}


def teardown_module() -> None:
    """Free the syntax trees, which would slow down garbage collection in all later tests."""
    sources.cache_clear()


@functools.cache
def parameters() -> frozenset[str]:
    """Return the names of all parameters, and of all fields, which constructors take as parameters."""
    names = set()
    for node in (node for tree in sources().values() for node in ast.walk(tree)):
        match node:
            case ast.arg(arg=name) | ast.AnnAssign(target=ast.Name(id=name)):
                names.add(name)
    return frozenset(names)


@functools.cache
def roots() -> dict[str, Any]:
    """Return the object for each name with which a dotted name can begin."""
    public = dict(public_objects.documented())
    instances = {variable: public[name] for variable, name in INSTANCES.items()}
    # The features of a graph, such as `graph.flow`, are only set on an instance.
    # `value.NAME` is a field of the user's value in a formula.
    del public["value"]
    return public | instances | {"graph": Graph(), "mf": meshfold}


def options_of(command: Any) -> set[str]:
    """Return the options of a command, or those of all commands in a group."""
    own = {name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts)}
    return own.union({"--help"}, *map(options_of, getattr(command, "commands", {}).values()))


@functools.cache
def all_options() -> set[str]:
    return options_of(command_tree())


def is_command(line: str) -> bool:
    """Return whether the arguments begin with a command, and use only options of that command."""
    command = command_tree()
    for word in line.split():
        if not hasattr(command, "commands") or not re.fullmatch("[a-z-]+", word) or word.startswith("-"):
            break
        if word not in command.commands:
            return False
        command = command.commands[word]
    return set(OPTION.findall(line.partition(" -- ")[0])) <= options_of(command)


def is_attribute(dotted: str) -> bool:
    """Return False if a dotted name begins with one of our objects, and cannot be resolved."""
    first, *rest = dotted.split(".")
    if dotted.endswith(FILE_SUFFIXES) or dotted in FOREIGN:
        return True
    if first == "meshfold":
        try:
            pkgutil.resolve_name(dotted)
        except ImportError, AttributeError:
            return False
    if first not in roots():
        return True
    target = roots()[first]
    for name in rest:
        if not hasattr(target, name):
            return isinstance(target, type) and name in fields_of(target)
        target = getattr(target, name)
        if isinstance(target, property | functools.cached_property):
            getter = target.fget if isinstance(target, property) else target.func
            target = roots().get(get_annotations(getter, format=Format.STRING).get("return", ""))
            if target is None:
                break
    return True


def fields_of(kind: type) -> set[str]:
    """Return the attributes that only the instances of a class have."""
    names = {base.__name__ for base in kind.__mro__}
    classes = (node for tree in sources().values() for node in tree.body if isinstance(node, ast.ClassDef))
    fields = set()
    for node in (node for defined in classes if defined.name in names for node in ast.walk(defined)):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                fields.add(name)
            case ast.AnnAssign(target=ast.Name(id=name)):
                fields.add(name)
    return fields


def unknown_names(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield each name in the messages of a module that does not exist, with its line."""
    for line, text, is_advice in literals(tree):
        if " " not in text:
            continue
        # Other strings can be SQL or configuration, so only their backticks count.
        code = text if is_advice else " ".join(re.findall(r"`([^`]+)`", text))
        # Names of threads also begin with "meshfold", so only advice can begin with a bare command.
        commands = COMMAND.findall(f": {text}" if is_advice else text)
        unknown = [
            *(f"meshfold {words.strip()}" for words in commands if not is_command(words)),
            *(name for name in OPTION.findall(code) if name not in {*all_options(), *FOREIGN}),
            *(name for name in DOTTED.findall(text) if not is_attribute(name)),
            *(f"{name}=" for name in PARAMETER.findall(code) if name not in {*parameters(), *FOREIGN}),
        ]
        yield from ((line, name) for name in unknown)


def test_every_name_in_a_message_exists() -> None:
    unknown = [
        f"{path}:{line}: {name}" for path, tree in sources().items() for line, name in unknown_names(tree)
    ]
    assert not unknown, "\n".join(unknown)
    assert len(sources()) > 500


def test_every_command_in_a_document_exists() -> None:
    patterns = ("*.md", "*.txt", "*.toml", "*.yaml", "*.sh", "*.js", "examples/*.py", "*/python/*.py")
    names = subprocess.check_output(
        ["git", "ls-files", *patterns], cwd=public_objects.ROOT, text=True
    ).split()
    found = [
        (name, words)
        for name in names
        if not name.startswith(HISTORY)
        for words in DOCUMENTED.findall((public_objects.ROOT / name).read_text("utf-8"))
    ]
    unknown = [
        f"{name}: meshfold {words}" for name, words in found if not (words in OTHER or is_command(words))
    ]
    assert not unknown, "\n".join(unknown)
    assert len(found) > 500


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        ("run `meshfold consumer replay {name}`", "run `meshfold consumer seek {name}`"),
        ("start it: meshfold node run --yes", "start it: meshfold node run --state-dir {folder}"),
        ("meshfold voter promote NAME", "meshfold voter add NAME"),
        ("pass --no-such-option", "pass --key-file"),
        ("call graph.open_payload(event)", "call graph.payloads.open(event)"),
        ("call `graph.flow.keep(route)`", "call `graph.flow.retain(route)`"),
        ("use `node.why(id)`", "use `node.diagnostics.why(id)`"),
        ("use `node.diagnostics.because(id)`", "use `node.diagnostics.effects(id)`"),
        ("use Node.connect()", "use Node.open()"),
        ("use mf.topic()", "use mf.route()"),
        ("use meshfold.testing.pretend", "use meshfold.testing.simulate"),
        ("pass `unsortedness=`", "pass `out_of_orderness=`"),
    ],
)
def test_advice_with_an_unknown_name_is_reported(wrong: str, right: str) -> None:
    def check(fix: str) -> list[tuple[int, str]]:
        return list(unknown_names(ast.parse(f"Error('it failed', fix=f{fix!r})")))

    assert check(wrong)
    assert not check(right)
