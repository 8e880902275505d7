"""Durable routes on JetStream. README.md has the terms and the rules."""

from meshfold.mesh.protocol.store import Retention
from meshfold.mesh.store.entry import Origin, Sections
from meshfold.mesh.store.follower import Follower, StoredBatch
from meshfold.mesh.store.log import DurableLog
from meshfold.mesh.store.position import Position

__all__ = ("DurableLog", "Follower", "Origin", "Position", "Retention", "Sections", "StoredBatch")
