"""The size limits and timeouts that the simulated broker applies to its clients.

Each field names the `nats-server` setting to which it corresponds.
"""

from dataclasses import dataclass

from meshfold_mesh.transport.broker.server import CONTROL_LINE_BYTES, LOGIN_S, PAYLOAD_BYTES

__all__ = ("BrokerLimits",)


@dataclass(frozen=True, slots=True)
class BrokerLimits:
    """The defaults are those of the embedded server. A client that exceeds a limit is disconnected."""

    #: of one message with its headers (`max_payload`)
    payload_bytes: int = PAYLOAD_BYTES
    #: of the arguments of one command (`max_control_line`)
    line_bytes: int = CONTROL_LINE_BYTES
    #: what may wait for the socket of one client (`max_pending`), and for how long (`write_deadline`)
    pending_bytes: int = 64 * 1024 * 1024
    write_s: float = 10.0
    #: between the greeting and the login (`authorization.timeout`)
    login_s: float = LOGIN_S
    #: between pings to a silent client (`ping_interval`), and how many it may leave unanswered (`ping_max`)
    ping_s: float = 120.0
    pings_max: int = 2
