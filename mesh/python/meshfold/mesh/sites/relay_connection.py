"""`RelayConnection`: the connection of one end of a link to its relay, and the messages that have arrived on it.

Nothing here is reliable. The endpoint repairs what is lost or dropped.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import (
    GrantDenied,
    TooLarge,
    TransportClosed,
)
from meshfold.core.ports import Message, TransportEvent
from meshfold.mesh.base.clocks import HybridClock
from meshfold.mesh.sites.journal import LinkTotals
from meshfold.mesh.sites.messages import WINDOW_BYTES
from meshfold.mesh.store.entry import ENTRY_BYTES_MAX
from meshfold.mesh.transport import Login, NatsTransport

__all__ = ("SUBJECTS_DENIED", "RelayConnection")

#: Bytes that wait for the endpoint, each message counted with 1 KiB more. What is dropped beyond that is repaired.
INBOX_BYTES_MAX: Final = 4 * WINDOW_BYTES
#: The largest message has a full entry and a voucher.
MESSAGE_BYTES_MAX: Final = ENTRY_BYTES_MAX + 8192
SUBJECTS_DENIED: Final = "its login must be allowed to publish and subscribe to mflink.>"


class RelayConnection:
    """Carries the messages of one tunnel.

    :param invites: whether this end made the invitation
    :param wake: set when a message arrives
    :param note: gets the problem of the connection; an empty one clears it
    """

    def __init__(
        self,
        scope: Scope,
        clock: HybridClock,
        totals: LinkTotals,
        tunnel_id: bytes,
        *,
        invites: bool,
        wake: asyncio.Event,
        note: Callable[[str], None],
    ) -> None:
        self._scope = scope
        self._clock = clock
        self._totals = totals
        self._wake = wake
        self._note = note
        prefix = f"mflink.{tunnel_id.hex()}"
        #: matches the subjects of both ends
        self.pattern = f"{prefix}.>"
        self._ours = f"{prefix}.a" if invites else f"{prefix}.b"
        self._theirs = f"{prefix}.b" if invites else f"{prefix}.a"
        self._transport: NatsTransport | None = None
        #: when the relay last refused a subject
        self._denied_ms = 0
        self._inbox: deque[bytes] = deque()
        self._inbox_bytes = 0

    @property
    def online(self) -> bool:
        """Whether it takes messages now."""
        transport = self._transport
        return transport is not None and transport.connected and not transport.congested

    def send(self, message: bytes) -> None:
        """Send a message to the other end. Call it only while `online`."""
        assert self._transport is not None
        with contextlib.suppress(TooLarge):  # `_relay_problem` reports it.
            self._transport.send(self._theirs, message)

    def received(self) -> Iterator[bytes]:
        """Remove and yield the messages that have arrived."""
        while self._inbox:
            yield self._inbox.popleft()
        self._inbox_bytes = 0

    async def run(self, url: str, login: Login | None, check_s: float, working: Callable[[], None]) -> None:
        """Connect, call `working`, and then look for problems every `check_s`. Return if the relay refuses this end."""
        transport = NatsTransport(url, name="link", login=login, inbox_prefix=f"{self._ours}.inbox")
        transport.on_event(self._on_relay_event)
        try:
            await transport.connect(self._scope)
            await transport.subscribe(self._ours, self._on_message)
            self._transport = transport
            working()
            while True:
                await asyncio.sleep(check_s)
                self._note(self._relay_problem(transport))
        except GrantDenied:
            self._note(SUBJECTS_DENIED)
        except TransportClosed as error:
            fix = "name a valid one with --relay-creds" if error.fields.get("login") else "does it run?"
            self._note(f"{error.what}; {fix}")
        finally:
            self._transport = None
            await transport.close()

    def _on_relay_event(self, event: TransportEvent) -> None:
        if event.kind in ("permission", "connected"):
            self._denied_ms = self._clock.now_ms() if event.kind == "permission" else 0

    def _relay_problem(self, transport: NatsTransport) -> str:
        if not transport.connected:
            return "the connection is lost"
        if self._denied_ms > self._totals.heard_ms:
            return SUBJECTS_DENIED
        if transport.max_payload_bytes < MESSAGE_BYTES_MAX:
            return "it refuses large messages; set its max_payload to 1MB"
        return ""

    def _on_message(self, message: Message) -> None:
        self._inbox_bytes += len(message.data) + 1024
        if self._inbox_bytes <= INBOX_BYTES_MAX:
            self._inbox.append(message.data)
        else:
            self._totals.reject("limit")
        self._wake.set()
