"""Tests that every connector must pass against its real peer. They need pytest and the extra `server`.

Subclass `SourceConformance` or `SinkConformance` under a name that begins with `Test`,
and give it a fixture `peer`.
"""

from meshfold_connectors.conformance.peers import ServerProcess, SinkPeer, SourcePeer
from meshfold_connectors.conformance.sinks import SinkConformance
from meshfold_connectors.conformance.sources import SourceConformance

__all__ = ("ServerProcess", "SinkConformance", "SinkPeer", "SourceConformance", "SourcePeer")
