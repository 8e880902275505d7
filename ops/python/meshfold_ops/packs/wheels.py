"""Python packs: a wheel in a folder of its own, imported under a private name.

The module `vision` of a pack is imported as `_meshfold_pack_<hash>.vision`, and the `import` statements
of the pack are redirected there. So two versions can be used side by side, and neither hides a module
of the program.
"""

from __future__ import annotations

import builtins
import configparser
import importlib
import importlib.util
import os
import sys
from collections.abc import Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from meshfold_core.errors import PackRefused
from meshfold_core.files import sync_path
from meshfold_ops.packs.archive import read_archive
from meshfold_security.pack_key import pack_digest

__all__ = ("Wheel",)

GROUP: Final = "meshfold.templates"
PREFIX: Final = "_meshfold_pack_"


class Wheel:
    """A wheel, and the folder that it is installed in.

    :raises PackRefused: if it is not an intact archive
    """

    def __init__(self, data: bytes, site: Path) -> None:
        self._files = read_archive(data)
        self._site = site
        self._root = PREFIX + pack_digest(os.fsencode(site) + data)[:16]

    def entry_point(self, name: str) -> str:
        """Return the `module:attribute` of a template.

        :raises PackRefused: if the wheel has no such entry point
        """
        parser = configparser.ConfigParser(delimiters=("=",), interpolation=None)
        try:
            for path, data in self._files.items():
                if path.count("/") == 1 and path.endswith(".dist-info/entry_points.txt"):
                    parser.read_string(data.decode())
            return parser[GROUP][name]
        except (configparser.Error, UnicodeDecodeError, KeyError):
            raise PackRefused(
                f"the wheel has no entry point {name} in the group {GROUP}",
                fix=f'add it to [project.entry-points."{GROUP}"] of its pyproject.toml',
                reason="format",
            ) from None

    def install(self) -> None:
        """Write the files. They are on disk on return. Dependencies are not installed."""
        for path, data in self._files.items():
            target = self._site / path
            target.parent.mkdir(parents=True, exist_ok=True)
            with target.open("xb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
        for folder, _, _ in os.walk(self._site):
            sync_path(Path(folder))

    def load(self, name: str) -> object:
        """Import the object of an entry point.

        :raises PackRefused: if the installed files differ from the wheel, or the import fails
        """
        module, _, attribute = self.entry_point(name).partition(":")
        self._check_installed()
        if _Finder not in sys.meta_path:
            sys.meta_path.insert(0, _Finder)
        spec = ModuleSpec(self._root, None, is_package=True)
        spec.submodule_search_locations = [str(self._site)]
        root = importlib.util.module_from_spec(spec)
        own = {path.partition("/")[0].partition(".")[0] for path in self._files}
        vars(root)["__builtins__"] = vars(builtins) | {"__import__": _Import(self._root, own)}
        sys.modules.setdefault(self._root, root)
        try:
            return getattr(importlib.import_module(f"{self._root}.{module.strip()}"), attribute.strip())
        except (Exception, SystemExit) as error:
            raise PackRefused(
                f"the template {name} cannot be imported: {error!r}",
                fix="install the packages that its wheel depends on",
                reason="code",
            ) from error

    def _check_installed(self) -> None:
        installed = {
            path.relative_to(self._site).as_posix(): path for path in self._site.rglob("*") if path.is_file()
        }
        for name in sorted({*installed, *self._files}):
            if name not in installed or installed[name].read_bytes() != self._files.get(name):
                raise PackRefused(
                    f"{self._site / name} was changed after the pack was loaded",
                    fix="remove the pack, and load it again",
                    reason="digest",
                )


class _Import:
    """The `__import__` of a pack. It finds the top-level modules in `own` below `root`."""

    def __init__(self, root: str, own: set[str]) -> None:
        self._root = root
        self._own = own

    def __call__(
        self,
        name: str,
        globals: Mapping[str, object] | None = None,
        locals: Mapping[str, object] | None = None,
        fromlist: Sequence[str] = (),
        level: int = 0,
    ) -> ModuleType:
        top = name.partition(".")[0]
        if level or top not in self._own:
            return __import__(name, globals, locals, fromlist, level)
        module = __import__(f"{self._root}.{name}", globals, locals, fromlist)
        return module if fromlist else sys.modules[f"{self._root}.{top}"]


class _Loader(SourceFileLoader):
    """Runs a module with the `__import__` of its pack."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__builtins__"] = vars(sys.modules[self.name.partition(".")[0]])["__builtins__"]
        super().exec_module(module)

    def set_data(self, *args: Any, **options: Any) -> None:
        """Cache no bytecode: the folder has only signed files."""


class _Finder:
    """Finds the modules of packs."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name.startswith(PREFIX) else None
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(name, spec.loader.path)
        return spec
