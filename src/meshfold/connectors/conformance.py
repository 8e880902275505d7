"""Conformance tests that every connector must pass against the real external system, its peer.

To test your own connector, subclass `SourceConformance` or `SinkConformance` under a name that starts with
`Test`, and define a fixture named `peer`. The tests require pytest and the `server` extra.
"""

from meshfold_connectors.conformance.peers import ServerProcess, SinkPeer, SourcePeer
from meshfold_connectors.conformance.sinks import SinkConformance
from meshfold_connectors.conformance.sources import SourceConformance

__all__ = ("ServerProcess", "SinkConformance", "SinkPeer", "SourceConformance", "SourcePeer")
