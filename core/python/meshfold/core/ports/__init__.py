"""The protocols between the components of Meshfold. Each can have another implementation.

Only bytes and plain values pass through them.
"""

from meshfold.core.ports.access import AccessDecider, Decision, Reason
from meshfold.core.ports.clock import Clock
from meshfold.core.ports.control_log import Change, ControlLog, LogStatus, Versioned
from meshfold.core.ports.transport import Message, MessageHandler, Subscribed, Transport, TransportEvent

__all__ = (
    "AccessDecider",
    "Change",
    "Clock",
    "ControlLog",
    "Decision",
    "LogStatus",
    "Message",
    "MessageHandler",
    "Reason",
    "Subscribed",
    "Transport",
    "TransportEvent",
    "Versioned",
)
