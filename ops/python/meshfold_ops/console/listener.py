"""The listening socket of the console.

Commands open it first, so that an unusable address fails before they join or start a mesh.
"""

import ipaddress
import socket

from meshfold_core.errors import ConfigError
from meshfold_core.extras import require_extra

__all__ = ("listen_on",)


def listen_on(address: str) -> socket.socket:
    """Listen on `host:port`. Port 0 selects a free port.

    :raises ConfigError: if the address cannot be used or is not on loopback,
        or the web server is not installed
    """
    require_extra("the console", "ui", "starlette", "uvicorn")
    host, _, port = address.rpartition(":")
    try:
        family, *_, socket_address = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)[0]
        if int(port) not in range(65536):
            raise ValueError("there is no such port")
        if ipaddress.ip_address(socket_address[0]).is_loopback:
            return socket.create_server((socket_address[0], int(port)), family=family)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"cannot listen on {address}: {error}",
            fix="use a free port, such as 127.0.0.1:7400",
            item="--listen",
        ) from None
    raise ConfigError(
        f"on {address} the console would send decrypted values over the network",
        fix=f"listen on 127.0.0.1:{port}, and reach it with `ssh -L {port}:127.0.0.1:{port} HOST`",
        item="--listen",
    )
