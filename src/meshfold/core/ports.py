"""The interfaces between Meshfold's components, which allow alternative implementations.

Only bytes and plain values cross these interfaces.
"""

from meshfold_core.ports.access import AccessDecider as AccessDecider
from meshfold_core.ports.access import Decision as Decision
from meshfold_core.ports.access import Reason as Reason
from meshfold_core.ports.clock import Clock as Clock
from meshfold_core.ports.control_log import Change as Change
from meshfold_core.ports.control_log import ControlLog as ControlLog
from meshfold_core.ports.control_log import LogStatus as LogStatus
from meshfold_core.ports.control_log import Versioned as Versioned
from meshfold_core.ports.transport import Message as Message
from meshfold_core.ports.transport import MessageHandler as MessageHandler
from meshfold_core.ports.transport import Subscribed as Subscribed
from meshfold_core.ports.transport import Transport as Transport
from meshfold_core.ports.transport import TransportEvent as TransportEvent

__all__ = ()
