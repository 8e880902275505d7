"""Durable routes on JetStream. README.md has the terms and the rules.

The names are loaded when they are first used, because every node imports `lazy_store`.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from meshfold.mesh.protocol.store import Retention
    from meshfold.mesh.store.entry import Origin, Sections
    from meshfold.mesh.store.follower import Follower
    from meshfold.mesh.store.log import DurableLog
    from meshfold.mesh.store.position import Position

__all__ = ("DurableLog", "Follower", "Origin", "Position", "Retention", "Sections")

_HOMES: Final = {
    "DurableLog": "meshfold.mesh.store.log",
    "Follower": "meshfold.mesh.store.follower",
    "Origin": "meshfold.mesh.store.entry",
    "Position": "meshfold.mesh.store.position",
    "Retention": "meshfold.mesh.protocol.store",
    "Sections": "meshfold.mesh.store.entry",
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_HOMES[name]), name)
