"""Write the list of public names, or check it with `--check`.

The list has one line for each name, so that a review shows every name that is added or removed. Public names
are those in the `__all__` of a module in src/meshfold: what a program constructs, calls, subclasses or
catches. The list also has the *returned* types, which programs only get from a call. Their package imports
them without listing them in `__all__`, so that they can be used in annotations.
"""

import ast
import importlib
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LIST = Path("docs/contributing/public-api.txt")
#: Programs, and the test suite that the guide to connectors describes.
UNLISTED = ("meshfold.__main__", "meshfold.ops.demo.modbus_press", "meshfold.connectors.conformance")


def packages() -> Iterator[tuple[str, Path]]:
    """Yield every public module below `meshfold`, as (dotted name, path)."""
    for path in sorted(ROOT.glob("src/meshfold/**/*.py")):
        name = ".".join(path.relative_to(ROOT / "src").with_suffix("").parts).removesuffix(".__init__")
        if name not in ("meshfold", *UNLISTED):
            yield name, path


def exported(package: str) -> list[str]:
    """Return the names in the `__all__` of a module."""
    return list(importlib.import_module(package).__all__)


def returned(path: Path) -> list[str]:
    """Return the names of the returned types of a package."""
    return sorted(
        alias.name
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.ImportFrom) and node.module != "meshfold_core.errors"
        for alias in node.names
        if alias.asname == alias.name and not alias.name.isupper()
    )


def names() -> list[str]:
    """Return every public name with its package, sorted."""
    return sorted(
        f"{package}.{name}" for package, path in packages() for name in {*exported(package), *returned(path)}
    )


def main() -> int:
    """Write the list, or print the differences with `--check`."""
    public = names()
    if "--check" not in sys.argv[1:]:
        (ROOT / LIST).write_text("".join(f"{name}\n" for name in public), "utf-8")
        return 0
    listed = (ROOT / LIST).read_text("utf-8").splitlines()
    added = sorted(set(public) - set(listed))
    gone = sorted(set(listed) - set(public))
    sys.stdout.writelines(f"{LIST}: {name} is public, but not in the list\n" for name in added)
    sys.stdout.writelines(f"{LIST}: {name} is in the list, but not public\n" for name in gone)
    return 1 if added or gone else 0


if __name__ == "__main__":
    sys.exit(main())
