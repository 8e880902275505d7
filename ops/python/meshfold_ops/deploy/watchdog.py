"""Reports readiness and liveness to systemd, with the protocol of sd_notify(3)."""

import asyncio
import contextlib
import os
import socket

__all__ = ("notify_systemd", "send_keepalives")


def notify_systemd(message: str) -> None:
    """Send an assignment such as `READY=1`. Does nothing unless systemd has started this process."""
    if not (path := os.environ.get("NOTIFY_SOCKET")):
        return
    address = "\0" + path[1:] if path.startswith("@") else path
    # If messages keep failing, systemd reports that as a timeout.
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(message.encode(), socket.MSG_DONTWAIT, address)


async def send_keepalives() -> None:
    """Reset the unit's watchdog, if it has one, for as long as the event loop responds, like `/livez`."""
    timeout_s = int(os.environ.get("WATCHDOG_USEC") or 0) / 1e6
    while timeout_s:
        notify_systemd("WATCHDOG=1")
        await asyncio.sleep(timeout_s / 4)
