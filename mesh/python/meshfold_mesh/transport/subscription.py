"""A subscription that can move to another connection without losing or duplicating a message."""

from collections import Counter
from collections.abc import Callable
from typing import Any

from meshfold_core.kernel.failures import failure_text
from meshfold_core.logs import get_logger
from meshfold_core.ports.transport import Message, MessageHandler
from meshfold_mesh.transport.connection import Interest

__all__ = ("NatsSubscription",)

#: Messages that are held while a subscription moves.
PENDING_MESSAGES_MAX = 65_536

_log = get_logger("meshfold.mesh.transport")


class NatsSubscription:
    """Delivers messages to one handler.

    While it moves, messages of the new connection are held until the old one is drained.
    Messages that arrived on both are delivered once, and those of one publisher stay in order.
    """

    def __init__(
        self,
        subject: str,
        handler: MessageHandler,
        emit: Callable[[Any, str], None],
        counts: Counter[str],
        *,
        forget: Callable[[NatsSubscription], None],
    ) -> None:
        #: The subject or pattern.
        self.subject = subject
        self._handler = handler
        self._emit = emit
        self._counts = counts
        self._forget = forget
        self._held: list[Message | Callable[[], None]] | None = None
        self._seen: Counter[tuple[str, bytes, str]] = Counter()
        #: classes of errors whose traceback was logged.
        #: Each is logged once, so that a peer cannot fill the log.
        self._logged: set[type[Exception]] = set()
        self.inner: Interest | None = None
        self.open = True

    async def close(self) -> None:
        """Stop delivery. Idempotent."""
        if self.open:
            self.open = False
            self._forget(self)
            if self.inner is not None:
                self.inner.end()

    def behind(self, call: Callable[[], None]) -> None:
        """Call `call` after the messages received so far: immediately, unless the subscription is moving."""
        if self._held is not None:
            self._held.append(call)
        else:
            call()

    def live(self, message: Message) -> None:
        """Handle a message of the current connection."""
        if self._held is not None:
            self._seen[message.subject, message.data, message.reply] += 1
        self._deliver(message)

    def moving(self) -> MessageHandler:
        """Begin to move. Return the callback for the next connection, which holds messages until `moved`."""
        mine: list[Message | Callable[[], None]] = []
        self._held = mine
        self._seen.clear()

        def hold(message: Message) -> None:
            # After the move this connection is the current one,
            # even while the next move holds the messages of another one.
            if self._held is not mine:
                self.live(message)
            elif len(mine) < PENDING_MESSAGES_MAX:
                mine.append(message)
            else:
                self._counts["dropped_slow"] += 1
                self._emit("slow_consumer", self.subject)

        return hold

    def drain(self) -> None:
        """Have the server send nothing more on the current connection."""
        if self.inner is not None:
            self.inner.end(drain=True)

    def moved(self, inner: Interest | None) -> None:
        """Switch to the new connection, and deliver the held messages that the old one did not deliver."""
        held = self._held or []
        self._held = None
        for ended in (self.inner, None if self.open else inner):
            if ended is not None:
                ended.end()
        self.inner = inner
        for message in held:
            if not isinstance(message, Message):
                self._call(message)
                continue
            slot = (message.subject, message.data, message.reply)
            if self._seen[slot] > 0:
                self._seen[slot] -= 1
            else:
                self._deliver(message)
        self._seen.clear()

    def stayed(self) -> None:
        """Cancel a move that failed."""
        self._held = None
        self._seen.clear()

    def _deliver(self, message: Message) -> None:
        if not self.open:
            return
        try:
            self._handler(message)
        except Exception as error:  # noqa: BLE001 - one message must not end the subscription
            self._report(error)
        self._counts["received"] += 1
        self._counts["bytes_received"] += len(message.data)

    def _call(self, call: Callable[[], None]) -> None:
        try:
            if self.open:
                call()
        except Exception as error:  # noqa: BLE001 - as above
            self._report(error)

    def _report(self, error: Exception) -> None:
        if type(error) not in self._logged:
            self._logged.add(type(error))
            _log.error("handler of %s", self.subject, exc_info=error)
        self._emit("handler_error", f"{self.subject}: {failure_text(error)}")
