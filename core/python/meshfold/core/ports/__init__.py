"""The protocols between the components of Meshfold. Each can have another implementation.

Only bytes and plain values pass through them.
"""

from meshfold.core.ports.access import AccessDecider as AccessDecider
from meshfold.core.ports.access import Decision as Decision
from meshfold.core.ports.access import Reason as Reason
from meshfold.core.ports.clock import Clock as Clock
from meshfold.core.ports.control_log import Change as Change
from meshfold.core.ports.control_log import ControlLog as ControlLog
from meshfold.core.ports.control_log import LogStatus as LogStatus
from meshfold.core.ports.control_log import Versioned as Versioned
from meshfold.core.ports.transport import Message as Message
from meshfold.core.ports.transport import MessageHandler as MessageHandler
from meshfold.core.ports.transport import Subscribed as Subscribed
from meshfold.core.ports.transport import Transport as Transport
from meshfold.core.ports.transport import TransportEvent as TransportEvent

__all__ = ()
