"""Durable stores in local files: keyspaces, event logs, snapshots, and the memory of a graph."""

from meshfold.core.stores.keyspace import Entry as Entry
from meshfold.core.stores.keyspace import Key as Key
from meshfold.core.stores.keyspace import Keyspace
from meshfold.core.stores.keyspace import Transaction as Transaction
from meshfold.core.stores.log import EventLog
from meshfold.core.stores.log import LogReplay as LogReplay
from meshfold.core.stores.memory import Memory
from meshfold.core.stores.snapshot import Snapshot as Snapshot
from meshfold.core.stores.snapshot import SnapshotStore

__all__ = (
    "EventLog",
    "Keyspace",
    "Memory",
    "SnapshotStore",
)
