"""Durable routes on JetStream. README.md has the terms and the rules."""

from meshfold.mesh.durable.entry import Origin, Sections
from meshfold.mesh.durable.follower import Follower, StoredBatch
from meshfold.mesh.durable.log import DurableLog
from meshfold.mesh.durable.messages import Retention
from meshfold.mesh.durable.position import Position

__all__ = ("DurableLog", "Follower", "Origin", "Position", "Retention", "Sections", "StoredBatch")
