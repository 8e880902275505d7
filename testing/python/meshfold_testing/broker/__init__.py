"""The part of a NATS server and of JetStream that Meshfold uses, as an asyncio server."""

from meshfold_testing.broker.limits import BrokerLimits
from meshfold_testing.broker.server import Broker
from meshfold_testing.broker.store import BrokerStore

__all__ = ("Broker", "BrokerLimits", "BrokerStore")
