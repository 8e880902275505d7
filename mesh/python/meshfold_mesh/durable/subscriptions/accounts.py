"""Flow accounting for a store reader of one route, as shown by `meshfold status --flow`."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, Final

from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.entry_reader import Lag
from meshfold_mesh.durable.writing.sealing_queue import TAP_EVENTS_MAX
from meshfold_mesh.live.rate import RateMeter
from meshfold_mesh.protocol.route_rows import FlowRow

__all__ = ("Account", "Accounts")

#: Incarnations that have an account. A route's history can have any number.
INCARNATIONS_MAX: Final = 128
#: The producer and the incarnation of events that have no account of their own.
_NOBODY: Final = b"", b""


@dataclass(slots=True)
class Account:
    """The events of one incarnation. `offered` comes from the event numbers, `delivered` from the events."""

    offered: int = 0
    delivered: int = 0
    #: the events that a consumer holds as dead letters
    dead_letters: int = 0
    pending: int = 0
    dropped: Counter[str] = field(default_factory=Counter[str])
    #: the last number that was delivered, and the highest
    last_seq: int = -1
    highest_seq: int = 0
    #: the node that stored the newest batch; for the outputs of a consumer it is not the producer
    sender: bytes = b""
    unknown_tail: int = 0
    #: whether the reader has heard of a clean stop
    stopped_cleanly: bool = False

    def drop(self, reason: str, count: int) -> int:
        """Count events as dropped. A negative count reverses that. Return the change."""
        count = max(count, -self.dropped[reason])
        self.offered += count
        self.dropped[reason] += count
        return count

    def withdraw_delivered(self, count: int) -> None:
        """Take back the offer of delivered events, unless an earlier run has counted them."""
        count = min(count, self.delivered)
        self.offered -= count
        self.delivered -= count

    @property
    def unexplained(self) -> int:
        """The difference between the two sides of the equation."""
        return self.offered - self.delivered - self.dropped.total() - self.dead_letters - self.pending


class Accounts:
    """The accounts of the last incarnations.

    :param forgotten: called with the producer and the incarnation of an account that is removed
    """

    def __init__(
        self, route: Route[Any], now_ns: int, forgotten: Callable[[bytes, bytes], object] | None = None
    ) -> None:
        self._route = route
        self._forgotten = forgotten
        self._accounts: dict[tuple[bytes, bytes], Account] = {}
        self.rate = RateMeter(now_ns)

    def of(self, batch: Batch) -> Account:
        """Return the account of a batch's incarnation."""
        account = self.of_incarnation(batch.producer, batch.incarnation)
        if batch.last_seq > account.highest_seq and not self._route.addr.placeholders:
            account.highest_seq = batch.last_seq
            account.sender = batch.sender
        return account

    def of_incarnation(self, producer: bytes, incarnation: bytes) -> Account:
        """Return the account of an incarnation."""
        if self._route.addr.placeholders:
            # The matches of a route with placeholders have one account together, however many there are.
            return self._accounts.get(_NOBODY) or self._accounts.setdefault(_NOBODY, Account())
        ids = producer, incarnation
        account = self._accounts[ids] = self._accounts.pop(ids) if ids in self._accounts else Account()
        if len(self._accounts) > INCARNATIONS_MAX:
            oldest = next(iter(self._accounts))
            del self._accounts[oldest]
            if self._forgotten is not None:
                self._forgotten(*oldest)
        return account

    def recover(self, batch: Batch) -> int:
        """Take back the loss of the events that a batch has recovered. Return how many were counted here.

        The batch that has shown them as missing can be of a later incarnation.
        """
        left = batch.findings.recovered
        if left:
            left += self.of(batch).drop("link_loss", -left)
            for (producer, _), account in self._accounts.items():
                if producer == batch.producer:
                    left += account.drop("link_loss", -left)
        return batch.findings.recovered - left

    def withdraw_pending(self) -> None:
        """Take back the offer of all pending events, because the reader continues elsewhere."""
        for account in self._accounts.values():
            account.offered -= account.pending
            account.pending = 0
            account.last_seq = -1

    def ended(self, producer: bytes, incarnation: bytes, *, clean: bool) -> None:
        """Record that an incarnation has ended.

        Unless it stopped cleanly, it may have lost events that were not on its disk yet.
        """
        if (account := self._accounts.get((producer, incarnation))) is not None:
            account.unknown_tail = 0 if clean else TAP_EVENTS_MAX
            account.stopped_cleanly = clean

    def rows(
        self, reader: str, now_ns: int, lag: Lag, task: str | None = None, unseen: int = 0
    ) -> list[FlowRow]:
        """Return a row for each account. Before the first event there is one, without a producer.

        The node adds `producer_name` and `ended`.

        :param lag: what waits in the store. The rows do not count the events there
        :param unseen: expired events whose producer is not known. They are in a row without a producer
        """
        accounts = dict(self._accounts)
        if unseen or not accounts:
            known = accounts.get(_NOBODY, Account())
            dropped = known.dropped + Counter(expired=unseen)
            accounts[_NOBODY] = replace(known, offered=known.offered + unseen, dropped=dropped)
        return [
            FlowRow(
                route=self._route.text,
                reader=reader,
                task=task,
                producer=producer.hex(),
                producer_name="",
                sender=(account.sender or producer).hex(),
                incarnation=incarnation.hex(),
                ended=False,
                published=account.highest_seq,
                offered=account.offered,
                delivered=account.delivered,
                replayed=0,
                dropped=dict(+account.dropped),
                refetched=0,
                pending=account.pending,
                unexplained=account.unexplained,
                unknown_tail=account.unknown_tail,
                stopped_cleanly=account.stopped_cleanly,
                lag_s=max(0.0, lag.lag_s),
                lag_unknown=lag.lag_unknown,
                rate_hz=self.rate.rate_hz(now_ns),
                latency_ms=self.rate.latency_ms(),
            )
            for (producer, incarnation), account in accounts.items()
        ]
