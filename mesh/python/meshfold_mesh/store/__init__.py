"""Durable routes on JetStream. README.md has the terms and the rules.

The names are loaded when they are first used, because every node imports `lazy_store`.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from meshfold_mesh.protocol.store import Retention
    from meshfold_mesh.store.entry import Origin, Sections
    from meshfold_mesh.store.follower import Follower
    from meshfold_mesh.store.log import DurableLog
    from meshfold_mesh.store.position import Position

__all__ = ("DurableLog", "Follower", "Origin", "Position", "Retention", "Sections")

_HOMES: Final = {
    "DurableLog": "meshfold_mesh.store.log",
    "Follower": "meshfold_mesh.store.follower",
    "Origin": "meshfold_mesh.store.entry",
    "Position": "meshfold_mesh.store.position",
    "Retention": "meshfold_mesh.protocol.store",
    "Sections": "meshfold_mesh.store.entry",
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_HOMES[name]), name)
