"""A simulated NATS server.

It implements the subset of NATS and JetStream that Meshfold uses, as an asyncio server.
"""

from meshfold_testing.broker.limits import BrokerLimits
from meshfold_testing.broker.server import Broker
from meshfold_testing.broker.store import BrokerStore

__all__ = ("Broker", "BrokerLimits", "BrokerStore")
