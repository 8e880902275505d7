"""Check rules of this repository that no other tool knows: sizes, names, exports and forbidden words.

Prints one line for each problem, and exits with 1 if there is one.
import-linter checks the layers (pyproject.toml), and ruff and rustfmt check the style.
"""

import ast
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("core", "actors", "security", "consensus", "mesh", "connectors", "library", "ops", "testing")
WITH_README = (*PACKAGES, "native", "benchmarks", "examples", "integration", "helm", "tools")
VAGUE_NAMES = ("one", "found")

#: A visitor sees these before the README. Names that begin with a dot do not count.
TOP_ENTRIES_MAX = 28
FILE_LINES_MAX = 800
UNIQUE_CLASS_NAMES = ("mesh/python/", "ops/python/")
#: Files that may be longer than FILE_LINES_MAX, with the reason.
LONG_FILES = {
    "Cargo.lock": "written by cargo",
    "mesh/python/meshfold_mesh/node/node.py": "one public class, which is mostly docstrings",
    "native/meshfold_native.pyi": "one extension module has one stub",
}
#: Generated files and licences. Their length and their words are not checked.
GENERATED = (
    "Cargo.lock",
    "LICENSE",
    "tools/requirements/",
    "integration/compatibility/levels/",
    "docs/reference/commands.md",
    "docs/reference/templates.md",
)
#: The code in which every task has an owner, and the file whose task belongs to the user who
#: gets the `Reply`.
OWNED_TASKS = ("consensus/python/", "mesh/python/", "connectors/python/", "ops/python/")
REPLY = "mesh/python/meshfold_mesh/base/reply.py"
#: The only modules that know the layout of a clock stamp, and of the keys of producers.
STAMPS = "security/python/meshfold_security/stamps.py"
PRODUCER_KEYS = "mesh/python/meshfold_mesh/base/producer_keys.py"
STAMP_USERS = ("security/python/", "mesh/python/")
#: In these folders, a slice at a multiple of a tag's length takes a key apart, whatever its variable is
#: called. `entry.py` is the exception, because it parses stored bytes.
KEY_USERS = tuple(f"mesh/python/meshfold_mesh/{folder}/" for folder in ("consumers", "delivery", "durable"))
ENTRY_LAYOUT = "mesh/python/meshfold_mesh/durable/entry.py"
KEY_NAME = re.compile(r"(\b|_)(source|run|producer|producer_key|member|seed)$")
STAMP_NAME = re.compile(r"(\b|_)(hlc|stamp)(\(\))?$")
TEXT_SUFFIXES = {
    ".py",
    ".pyi",
    ".rs",
    ".md",
    ".toml",
    ".sh",
    ".txt",
    ".yaml",
    ".yml",
    ".js",
    ".css",
    ".html",
    ".json",
    "",
}

# Each word is split, so that this file does not contain it.
MARKERS = ("TO" + "DO", "FIX" + "ME", "X" + "XX")
BANNED = re.compile("|".join(rf"\b{word}\b" for word in MARKERS))


def files(root: Path = ROOT) -> list[Path]:
    """Return all files that are or would be committed, relative to `root`. Without git, return all files."""
    done = subprocess.run(
        ("git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"),
        cwd=root,
        check=False,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    if done.returncode == 0:
        names = sorted({name for name in done.stdout.decode().split("\0") if name})
        return [Path(name) for name in names if (root / name).is_file()]
    skip = {".git", ".venv", "target", "dist", "__pycache__"}
    relative = (path.relative_to(root) for path in sorted(root.rglob("*")) if path.is_file())
    return [path for path in relative if not skip.intersection(path.parts)]


def text(path: Path, root: Path) -> str | None:
    """Return the text of a file, or None if it is not a text file."""
    if path.suffix not in TEXT_SUFFIXES:
        return None
    try:
        return (root / path).read_text(encoding="utf-8")
    except UnicodeDecodeError:
        return None


def is_generated(path: Path) -> bool:
    """Return whether the file is generated, or a licence."""
    return path.as_posix().startswith(GENERATED)


def is_test(path: Path) -> bool:
    """Return whether the file is a Python file of the tests."""
    return path.suffix == ".py" and ("tests" in path.parts or path.parts[0] == "integration")


def trees(root: Path, paths: list[Path], containing: str = "") -> Iterator[tuple[Path, ast.Module]]:
    """Yield every Python file that contains a text, with its syntax tree."""
    for path in paths:
        if path.suffix == ".py" and containing in (source := (root / path).read_text(encoding="utf-8")):
            yield path, ast.parse(source, str(path))


def file_sizes(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check the length of files."""
    for path in paths:
        content = text(path, root)
        if content is None or is_generated(path) or path.as_posix() in LONG_FILES:
            continue
        lines = content.count("\n")
        if lines > FILE_LINES_MAX:
            yield f"{path}: has {lines} lines, the maximum is {FILE_LINES_MAX}"


def variable_names(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that no variable in a function of the product has a name that says nothing."""
    for path, tree in trees(root, [path for path in paths if is_product(path)]):
        functions = [
            node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        ]
        for node in (node for function in functions for node in ast.walk(function)):
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and node.id in VAGUE_NAMES:
                yield f"{path}:{node.lineno}: name `{node.id}` for what it holds"


def class_names(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that no two classes of mesh and ops have the same name, unless they are private."""
    homes: dict[str, Path] = {}
    for path, tree in trees(root, [path for path in paths if path.as_posix().startswith(UNIQUE_CLASS_NAMES)]):
        for name in (node.name for node in tree.body if isinstance(node, ast.ClassDef)):
            if not name.startswith("_") and homes.setdefault(name, path) != path:
                yield f"{path}: {homes[name]} has a class {name}, too"


def assignments(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that no statement sets unrelated variables as one tuple. A swap may."""
    for path, tree in trees(root, [path for path in paths if not is_test(path)]):
        for node in ast.walk(tree):
            match node:
                case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple() as values):
                    read = {ast.unparse(part) for part in ast.walk(values) if isinstance(part, ast.expr)}
                    if not read & {ast.unparse(target) for target in targets}:
                        yield f"{path}:{node.lineno}: set each variable in a statement of its own"


def typed(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that every package has a py.typed file."""
    wanted = [Path(f"{package}/python/meshfold_{package}/py.typed") for package in PACKAGES]
    wanted.append(Path("src/meshfold/py.typed"))
    for path in wanted:
        if path not in paths:
            yield f"{path}: is missing"


def is_product(path: Path) -> bool:
    """Return whether the file is a Python module in the wheel."""
    return path.suffix == ".py" and (path.parts[0] == "src" or path.parts[1:2] == ("python",))


def exports(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that every module of the product has an `__all__`. Ruff checks its contents."""
    for path in filter(is_product, paths):
        if not path.stem.startswith("_") and "__all__" not in (root / path).read_text(encoding="utf-8"):
            yield f"{path}: define __all__"


def readmes(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that every package has a README.md."""
    for package in WITH_README:
        if Path(package, "README.md") not in paths:
            yield f"{package}/README.md: is missing"
    if Path("LICENSE") not in paths:
        yield "LICENSE: is missing"


def top_folder(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that the top folder has few entries."""
    entries = {path.parts[0] for path in paths if not path.parts[0].startswith(".")}
    if len(entries) > TOP_ENTRIES_MAX:
        yield (
            f"the top folder has {len(entries)} entries, and may have {TOP_ENTRIES_MAX}:"
            " move one into a folder"
        )


def words(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check for marks of unfinished work."""
    for path in paths:
        content = None if is_generated(path) else text(path, root)
        if content is None or not any(word in content for word in MARKERS):
            continue
        for number, line in enumerate(content.splitlines(), 1):
            banned = BANNED.search(line)
            if banned:
                yield f"{path}:{number}: remove {banned.group()!r}"


def sleeps(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that tests do not sleep. They wait for a condition or advance a clock; sleep(0) is allowed.

    A file that imports `meshfold.testing` may sleep, because that takes only simulated time.
    """
    for path, tree in trees(root, [path for path in paths if is_test(path)], containing="sleep"):
        if re.search(r"from meshfold[._]testing", (root / path).read_text(encoding="utf-8")):
            continue
        for node in ast.walk(tree):
            if not isinstance(node, ast.Call) or not node.args:
                continue
            name = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
            duration = node.args[0]
            if name == "sleep" and isinstance(duration, ast.Constant) and duration.value != 0:
                yield (
                    f"{path}:{node.lineno}: a test sleeps for {duration.value!r} s:"
                    " wait for a condition instead"
                )


def soak_tests(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that no test leaves CI as a whole, unless its marker says why it is a long run."""
    for path, tree in trees(root, [path for path in paths if path.name.startswith("test_")], "mark.soak"):
        for node in tree.body:
            match node:
                case ast.FunctionDef(decorator_list=markers) | ast.AsyncFunctionDef(decorator_list=markers):
                    pass
                case ast.Assign(targets=[ast.Name(id="pytestmark")], value=value):
                    markers = value.elts if isinstance(value, ast.List) else [value]
                case _:
                    continue
            if any(ast.unparse(marker) == "pytest.mark.soak" for marker in markers):
                yield (
                    f"{path}:{node.lineno}: CI would never run this test: mark only its further seeds or"
                    " sizes, or give the marker the reason why it is a long run"
                )


def abstract(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that methods for subclasses are abstract,
    so that Python and the type checker detect when one is missing.
    """
    for path, tree in trees(root, paths, containing="NotImplementedError"):
        for node in ast.walk(tree):
            if not isinstance(node, ast.Raise) or node.exc is None:
                continue
            raised = node.exc.func if isinstance(node.exc, ast.Call) else node.exc
            if isinstance(raised, ast.Name) and raised.id == "NotImplementedError":
                yield f"{path}:{node.lineno}: raises NotImplementedError: use @abstractmethod instead"


def owned_tasks(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that the parts of a node start no task on an event loop directly.
    ruff finds the functions of asyncio for that.
    """
    checked = [path for path in paths if path.as_posix().startswith(OWNED_TASKS) and path.as_posix() != REPLY]
    for path, tree in trees(root, checked, containing="create_task"):
        for node in ast.walk(tree):
            if isinstance(node, ast.Attribute) and node.attr == "create_task":
                yield f"{path}:{node.lineno}: a task needs an owner: use Scope.spawn, or Subtasks"


def stamp_layout(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that only `stamps.py` shifts, masks or scales a clock stamp. mypy allows that for any `int`."""
    for path, tree in trees(root, [path for path in paths if is_product(path) and path.as_posix() != STAMPS]):
        for node in ast.walk(tree):
            match node:
                case ast.BinOp(left, op, right) | ast.AugAssign(left, op, right):
                    pass
                case _:
                    continue
            if isinstance(op, ast.Add | ast.Sub) or isinstance(left, ast.Constant):
                continue
            is_shift = isinstance(op, ast.LShift | ast.RShift) and ast.unparse(right) == "16"
            if (is_shift and path.as_posix().startswith(STAMP_USERS)) or STAMP_NAME.search(ast.unparse(left)):
                yield f"{path}:{node.lineno}: convert a stamp with a function of {STAMPS}"


def key_layout(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that only `producer_keys.py` slices the key of a producer. mypy finds one that is joined."""
    checked = [path for path in paths if is_product(path) and path.parts[0] == "mesh"]
    for path, tree in trees(root, [path for path in checked if path.as_posix() != PRODUCER_KEYS]):
        has_keys = path.as_posix().startswith(KEY_USERS) and path.as_posix() != ENTRY_LAYOUT
        for node in ast.walk(tree):
            match node:
                case ast.Subscript(
                    value, ast.Slice(ast.Constant(8 | 16)) | ast.Slice(_, ast.Constant(8 | 16))
                ):
                    is_digest = ast.unparse(value).endswith("digest()")
                    if (has_keys and not is_digest) or KEY_NAME.search(ast.unparse(value)):
                        yield f"{path}:{node.lineno}: take a key apart with a function of {PRODUCER_KEYS}"
                case _:
                    pass


def tools_named(root: Path, paths: list[Path]) -> Iterator[str]:
    """Check that tools/README.md has a row for every tool."""
    told = root / "tools/README.md"
    rows = told.read_text(encoding="utf-8") if told.is_file() else ""
    for path in paths:
        if (
            path.parent.as_posix() == "tools"
            and path.suffix in (".py", ".sh")
            and f"| `{path.name}` |" not in rows
        ):
            yield f"tools/README.md: add a row for {path.name}"


Check = Callable[[Path, list[Path]], Iterator[str]]
CHECKS: tuple[Check, ...] = (
    file_sizes,
    class_names,
    variable_names,
    assignments,
    typed,
    exports,
    readmes,
    top_folder,
    words,
    sleeps,
    soak_tests,
    abstract,
    owned_tasks,
    stamp_layout,
    key_layout,
    tools_named,
)


def main() -> int:
    """Run every check over the repository."""
    paths = files()
    problems = [problem for check in CHECKS for problem in check(ROOT, paths)]
    sys.stdout.writelines(f"{problem}\n" for problem in problems)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
