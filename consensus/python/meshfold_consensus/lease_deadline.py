"""The holder's view of a lease: whether it may still act as the leader.

This is a pure state machine that takes the time as an input. A lease period starts when the holder sends a
keep-alive, not when the response arrives, so the holder always stops before the voters release the lease. A
response that arrives after the lease has expired does not renew it.
"""

__all__ = ("LeaseDeadline",)


class LeaseDeadline:
    """A lease as its holder knows it."""

    def __init__(self, *, sent_ns: int, held_ns: int, now_ns: int) -> None:
        """Create the state of a lease that was just granted.

        All times are those of the holder's monotonic clock.

        :param sent_ns: when the campaign was sent
        :param held_ns: how long the lease lasts after each acknowledged request
        """
        self._held_ns = held_ns
        #: When the lease ends if no further keep-alive is acknowledged, on the holder's monotonic clock.
        self.end_ns = sent_ns + held_ns
        self._over = now_ns >= self.end_ns

    def valid(self, now_ns: int) -> bool:
        """Return whether the holder may act. Once this is False, it stays False."""
        self._over = self._over or now_ns >= self.end_ns
        return not self._over

    def answered(self, sent_ns: int, now_ns: int) -> None:
        """Process the response to the keep-alive sent at `sent_ns`.

        Responses may be late, duplicated or out of order.
        """
        if self.valid(now_ns):
            self.end_ns = max(self.end_ns, sent_ns + self._held_ns)

    def invalidate(self) -> None:
        """End the lease now, because a keep-alive was rejected or the holder resigns."""
        self._over = True
