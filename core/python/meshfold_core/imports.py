"""Makes imports cheaper, because they take most of the time in which a process starts."""

import contextlib
import gc
import importlib
import importlib.util
import sys
from collections.abc import Generator
from types import ModuleType

__all__ = ("deferred_import", "without_collections")


@contextlib.contextmanager
def without_collections() -> Generator[None]:
    """Pause the garbage collector during a block of imports, which create many objects but no garbage."""
    if not gc.isenabled():
        yield
        return
    modules = len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > modules and not gc.get_freeze_count():
            # This makes the objects old, so that the next collection does not visit them all.
            gc.freeze()
            gc.unfreeze()
        gc.enable()


@contextlib.contextmanager
def deferred_import(name: str) -> Generator[None]:
    """Let `import name` in a block load the package only when one of its attributes is used.

    `importlib.util.LazyLoader` cannot do that, because the `import` statement itself uses an attribute.
    """
    if name in sys.modules or importlib.util.find_spec(name) is None:
        yield
        return

    def withdraw() -> None:
        if sys.modules.get(name) is proxy:
            sys.modules.pop(name, None)

    def load(attribute: str) -> object:
        withdraw()
        return getattr(importlib.import_module(name), attribute)

    proxy = sys.modules[name] = ModuleType(name)
    vars(proxy)["__getattr__"] = load
    try:
        yield
    finally:
        withdraw()
