"""Durable routes on JetStream. README.md defines the terms and the invariants.

The exported names are imported on first use, because every node imports `lazy_log`.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from meshfold_mesh.durable.durable_log import DurableLog
    from meshfold_mesh.durable.entry import ProducerId, Sections
    from meshfold_mesh.durable.offset import ReaderOffset
    from meshfold_mesh.durable.reading.log_reader import LogReader
    from meshfold_mesh.protocol.store import Retention

__all__ = ("DurableLog", "LogReader", "ProducerId", "ReaderOffset", "Retention", "Sections")

_HOMES: Final = {
    "DurableLog": "meshfold_mesh.durable.durable_log",
    "LogReader": "meshfold_mesh.durable.reading.log_reader",
    "ProducerId": "meshfold_mesh.durable.entry",
    "ReaderOffset": "meshfold_mesh.durable.offset",
    "Retention": "meshfold_mesh.protocol.store",
    "Sections": "meshfold_mesh.durable.entry",
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_HOMES[name]), name)
