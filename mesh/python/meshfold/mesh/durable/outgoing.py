"""`DurableShare`: the bridge of a route that is shared with a durable contract."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from meshfold.core import EdgeCounters, Route
from meshfold.core.errors import Fenced, MeshfoldError, QueueFull, TooLarge, TransportTimeout, WiringError
from meshfold.core.model.policy import FlowPolicy
from meshfold.mesh.bridge.base import Bridge, Level
from meshfold.mesh.durable.committer import Committer
from meshfold.mesh.durable.entry import Envelope
from meshfold.mesh.durable.local_store import Row
from meshfold.mesh.durable.log import DurableLog
from meshfold.mesh.durable.options import ShareOptions
from meshfold.mesh.durable.outbox import Outbox
from meshfold.mesh.durable.sender import Sender
from meshfold.mesh.durable.snapshots import Snapshots
from meshfold.mesh.runtime.runtime import Runtime

__all__ = ("DurableShare",)

FRAME_EVENTS_MAX: Final = 4096
FRAME_BYTES_MAX: Final = 600 * 1024
#: Events that wait in memory for the disk. Beyond that `publish` raises or waits.
TAP_EVENTS_MAX: Final = 262_144
#: Batches that are sealed for one transaction, unless it is a cut.
STAGED_MAX: Final = 8
#: Seconds between two rounds of confirming and evicting: while rows are unconfirmed, and otherwise.
CONFIRM_S: Final = 1.0
IDLE_S: Final = 3.0
#: Seconds that closing waits for the broker. The rest is sent when the route is shared again.
CLOSE_S: Final = 3.0
#: Bytes by which one cut may exceed the size of the outbox.
CUT_BYTES_MAX: Final = 256 * 1024 * 1024

_log = logging.getLogger("meshfold.mesh")


class DurableShare(Bridge):
    """Stores the events of a route: tap, outbox, broker.

    :param live: the bridge for readers that do not read from the store; it is closed with this one
    """

    def __init__(
        self,
        runtime: Runtime,
        log: DurableLog,
        committer: Committer,
        route: Route[Any],
        options: ShareOptions,
        flow: FlowPolicy,
        live: Bridge,
    ) -> None:
        super().__init__(route, runtime.loop)
        self._runtime = runtime
        self._log = log
        self._committer = committer
        self._live = live
        self.options = options
        self.in_cut = options.contract == "effectively_once"
        self.staged: list[Row] = []
        self.outbox = Outbox(committer.store, route.address, options.outbox_bytes, send_early=not self.in_cut)
        self._sender = Sender(
            log,
            route,
            runtime.identity.tag,
            self.outbox,
            lambda: log.declare(route, options.contract, options.retention, options.token),
        )
        self._envelope = Envelope(options.token.number if options.token else 0)
        self._before_seq = runtime.graph.flow.published(route)
        self._tap = runtime.graph.links.tap(
            route, capacity=TAP_EVENTS_MAX, flow=flow, own=True, on_ready=self._on_ready
        )
        #: the last event that was sealed, and the last ones that readers have acknowledged
        self._sealed_seq = 0
        self._acknowledged = {"stored": 0, "replicated": 0}
        self._too_large = 0
        #: lost events that `reached` has reported
        self._reported = 0
        self._final: EdgeCounters | None = None
        self._closing = asyncio.Lock()
        self._start(self._run)

    def _on_ready(self) -> None:
        # Called in the publisher's thread. A closed loop means that the node is closing.
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._committer.wake)

    async def _run(self) -> None:
        self._committer.outputs.append(self)
        while not await self._attempt("outbox", self.outbox.open):  # noqa: ASYNC110 - until the disk works
            await asyncio.sleep(CONFIRM_S)
        self._committer.wake()
        work = [self._sender.run(), self._maintain()]
        if self.options.contract == "latest":
            snapshots = Snapshots(
                self._runtime, self._log, self.route, self.outbox, self._envelope, self._add
            )
            work.append(self._compact(snapshots))
        async with asyncio.TaskGroup() as jobs:
            for one in work:
                jobs.create_task(one)
            await self.outbox.until(lambda: self._sender.started or self._refusal())
            self._show_state()

    async def _attempt(self, what: str, work: Callable[[], Awaitable[object]]) -> bool:
        """Do some work, and show its error as a problem of the node. Return whether it was done."""
        subject = f"{what} {self.route.address}"
        try:
            await work()
        except MeshfoldError as error:
            self._runtime.problems.report(subject, f"{what} of {self.route.text}: {error}")
            if not self.outbox.is_open:
                self._fail(error)
            return False
        self._runtime.problems.clear(subject)
        return True

    def _refusal(self) -> MeshfoldError | None:
        """The sender's error, unless waiting is enough to end it."""
        error = self._sender.error
        return error if error and (not error.retryable or error.fields.get("because") == "full") else None

    def _show_state(self) -> None:
        problems, subject = self._runtime.problems, f"sending {self.route.address}"
        if why := self._sender.error or (self.outbox.is_full and "its outbox is full"):
            problems.report(subject, f"{self.route.text} is not stored: {why}")
        else:
            problems.clear(subject)
        if refusal := self._refusal():
            self._fail(refusal)
        elif self._sender.started:
            self._recover()

    async def _maintain(self) -> None:
        runtime, outbox = self._runtime, self.outbox
        grants = set(runtime.grants)
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(IDLE_S):
                    await outbox.until(lambda: outbox.confirmed < outbox.last)
            await asyncio.sleep(CONFIRM_S)
            if grants != (grants := set(runtime.grants)):
                self._sender.verify_soon()
            await self._attempt("confirmation", self._confirm)
            await self._attempt("outbox", self._tidy)
            self._show_state()

    async def _confirm(self) -> None:
        if self.outbox.receipts:
            await self._check_token()
        await self._sender.confirm()

    async def _tidy(self) -> None:
        if self.options.contract != "latest":
            await self.outbox.evict(self.options.retention, self._runtime.clock.now_ms())
        await self.outbox.save()

    async def _compact(self, snapshots: Snapshots) -> None:
        await self.outbox.until(lambda: self._sender.started)
        while True:
            done = await self._attempt("snapshot", snapshots.write_if_due)
            await asyncio.sleep(CONFIRM_S if done else 3 * IDLE_S)

    async def _check_token(self) -> None:
        token = self.options.token
        if token is not None and (state := await self._log.state(self.route)) and state.token > token.number:
            self._sender.verify_soon()
            await self._live.close()
            what = f"{self.route.text} has a newer writer than {token}"
            raise Fenced(what, name=token.election, token=token.number, highest=state.token)

    @property
    def pending(self) -> int:
        """The number of events that wait to be sealed."""
        return self._tap.pending

    def stage(self, events: int) -> bool:
        """Seal so many waiting events into `staged`. Return False if that is not possible now."""
        left, disk_fails = events, self._committer.error is not None
        if not left:
            return True
        # A cut needs all output up to it, and its rows leave the outbox only after it. So it may exceed the outbox's size.
        completes_cut = (
            self.in_cut
            and bool(self.staged)
            and self.outbox.size_bytes < self.outbox.limit_bytes + CUT_BYTES_MAX
        )
        if not self.outbox.is_open or (self.outbox.is_full and not completes_cut):
            return False
        while left > 0 and (self.in_cut or (len(self.staged) < STAGED_MAX and not self.outbox.is_full)):
            if (stamp := self._log.stamp(self.route)) is None:
                return False
            if (batch := self._tap.drain(min(left, FRAME_EVENTS_MAX), FRAME_BYTES_MAX)) is None:
                break
            left, self._sealed_seq = left - batch.count, batch.last_seq
            try:
                frames = self._log.seal(self.route, batch, stamp, self._envelope)
                self.staged.append(self.outbox.add(frames, batch.count, stamp >> 16))
            except TooLarge:
                self._too_large += batch.count
        if self._tap.pending and not disk_fails:
            self._committer.wake()
        return True

    def _add(self, frames: list[bytes]) -> None:
        """Queue frames that have no events."""
        self.staged.append(self.outbox.add(frames, 0, self._runtime.clock.now_ms()))
        self._committer.wake()

    def acknowledged(self, level: str, seq: int) -> None:
        """Note that a reader or a link has the events up to a number."""
        for one in {level, "stored"}:
            self._acknowledged[one] = max(self._acknowledged[one], min(seq, self._sealed_seq))
        self.outbox.notify()

    def _reached(self, level: Level, timeout_s: float | None) -> Coroutine[Any, Any, None]:
        seq = self._runtime.graph.flow.published(self.route)
        return self._wait(level, seq if seq > self._before_seq else 0, timeout_s)

    async def _wait(self, level: Level, seq: int, timeout_s: float | None) -> None:
        outbox = self.outbox
        try:
            async with asyncio.timeout(timeout_s):
                await self._until(
                    lambda: self._sealed_seq >= seq and outbox.is_open, sending=level != "queued"
                )
                last = outbox.last
                await self._until(lambda: outbox.written >= last, sending=False)
                if level != "queued":
                    await self._until(lambda: outbox.sent >= last, sending=True)
                    await self._check_token()
                    await self._until(lambda: self._acknowledged.get(level, seq) >= seq, sending=False)
        except TimeoutError:
            raise TransportTimeout(
                f"the events of {self.route.text} are not {level} after {timeout_s} s: {self._obstacle(level)}",
                fix="they are still on their way, so do not publish them again",
                subject=self.route.text,
                timeout_s=timeout_s,
            ) from None

    def _obstacle(self, level: Level) -> object:
        if self._tap.pending:
            return "the outbox is full" if self.outbox.is_full else "they wait for keys or for the disk"
        if self.outbox.sent < self.outbox.last:
            return self._sender.error or "the broker has not acknowledged them"
        return "no link to another site has them" if level == "replicated" else "no named reader has them"

    async def _until(self, condition: Callable[[], bool], *, sending: bool) -> None:
        def check() -> bool:
            lost = self._too_large + sum(self._counted().dropped.values()) - self._reported
            if lost:
                self._reported += lost
                what = f"{lost} events of {self.route.text} were dropped before they were stored"
                raise QueueFull(
                    what, fix="`counters` has the reasons", route=self.route.text, capacity=TAP_EVENTS_MAX
                )
            if condition():
                return True
            if self._state == "closed":
                raise WiringError(f"the bridge of {self.route.text} is closed", item=self.route.text)
            if error := self._committer.error or (self._refusal() if sending else None):
                raise error.with_traceback(None)
            return False

        await self.outbox.until(check)

    def _counted(self) -> EdgeCounters:
        return self._final or self._tap.counters()

    @property
    def counters(self) -> dict[str, Any]:
        """Events: `offered`, `delivered` (to the outbox), `dropped` by reason, `pending`, `too_large`, `refilled`. Batches: `unsent`
        and `unconfirmed`. Also `entries` and `outbox_bytes`.
        """
        counters, outbox = self._counted(), self.outbox
        return {
            "offered": counters.offered,
            "delivered": counters.delivered,
            "dropped": dict(counters.dropped),
            "pending": counters.pending,
            "too_large": self._too_large,
            "refilled": self._sender.refilled,
            "unsent": outbox.last - outbox.sent,
            "unconfirmed": outbox.last - outbox.confirmed,
            "entries": self._sender.entries,
            "outbox_bytes": outbox.size_bytes,
        }

    async def _close(self) -> None:
        async with self._closing:
            if self._state == "closed":
                return
            for level in ("queued", "durable"):
                with contextlib.suppress(MeshfoldError):
                    await self._reached(level, CLOSE_S)
            await self._stop_jobs()
            last, self._state = self._tap.counters(), "closed"
            lost = last.pending + sum(row.events for row in self.staged)
            self._committer.remove_output(self, complete=not lost)
            self._tap.close()
            dropped = {**last.dropped, "closed": lost} if lost else last.dropped
            self._final = EdgeCounters(last.offered, last.delivered + last.pending - lost, dropped)
            for what in ("sending", "confirmation", "snapshot"):
                self._runtime.problems.clear(f"{what} {self.route.address}")
            if lost:
                _log.warning("%s was closed with %d events that are not on the disk", self.route.text, lost)
            if self.outbox.is_open:
                await self._attempt("outbox", self.outbox.save)
            self.outbox.notify()
            await self._live.close()
