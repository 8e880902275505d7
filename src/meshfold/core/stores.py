"""Durable stores in local files: keyspaces, event logs, snapshots, and the memory of a graph."""

from meshfold_core.stores.keyspace import Entry as Entry
from meshfold_core.stores.keyspace import Key as Key
from meshfold_core.stores.keyspace import Keyspace
from meshfold_core.stores.keyspace import Transaction as Transaction
from meshfold_core.stores.log import EventLog
from meshfold_core.stores.log import LogReplay as LogReplay
from meshfold_core.stores.memory import Memory
from meshfold_core.stores.snapshot import Snapshot as Snapshot
from meshfold_core.stores.snapshot import SnapshotStore

__all__ = (
    "EventLog",
    "Keyspace",
    "Memory",
    "SnapshotStore",
)
