"""While this voter leads, reads the headers of all new messages into a ledger, and checks the stream.

If the broker has lost data, a new generation begins: the stream is counted again from where `LedgerRecovery`
finds it intact, and the writers refill it. `RecordedRows` determines what is still missing.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from functools import partial
from typing import Final

from msgspec import structs

from meshfold_core.concurrency.tasks import first_of, wait_for_event
from meshfold_core.errors import MeshfoldError, NotLeader, StoreDamaged, StoreUnavailable
from meshfold_core.logs import get_logger
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.store import FollowResponse, StreamOffset
from meshfold_mesh.protocol.streams import new_generation
from meshfold_mesh.voter.store.catalog.revocation_times import RevocationTimes
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog, StreamHead
from meshfold_mesh.voter.store.jetstream.header_puller import HeaderPuller
from meshfold_mesh.voter.store.jetstream.header_reader import HeaderReader
from meshfold_mesh.voter.store.jetstream.leader_balancer import LeaderBalancer
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_mesh.voter.store.ledger.retirements import RetirementWriter
from meshfold_mesh.voter.store.ledger.statement_writer import StatementWriter
from meshfold_mesh.voter.store.monitor.recovery import LedgerRecovery
from meshfold_mesh.voter.store.monitor.round_limiter import RoundLimiter
from meshfold_mesh.voter.store.retention.quotas import Quotas

__all__ = ("COUNT_S", "StreamMonitor", "rules_changed")

#: Seconds between two rounds of removing foreign messages, and between two rounds of expiring and saving.
SETTLE_S: Final = 1.0
CHECK_S: Final = 5.0
#: Under steady load, a save that nobody waits for follows after this many times `SETTLE_S`.
SAVE_ROUNDS: Final = 30
#: Without a reason for a check, the stream's totals are compared after this many times `CHECK_S`, and its
#: routes after that many.
TOTALS_ROUNDS: Final = 6
ROUTES_ROUNDS: Final = 120
#: The most messages in a batch. After each batch, the task yields to the event loop.
TURN_MESSAGES: Final = 64
#: Seconds for which a query waits for a new ledger to count the stream.
COUNT_S: Final = 2.0
PROBLEM: Final = "durable store"
LAG_PROBLEM: Final = "counting"

_log = get_logger("meshfold.mesh")


def rules_changed() -> StoreUnavailable:
    """The error for a request that new rules have overtaken. A retry goes to the right stream."""
    return StoreUnavailable("the rules for streams have just changed", path="jetstream", because="unsure")


class StreamMonitor:
    """Manages one stream of a mesh. It sends nothing until a route is durable."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        connection: BrokerConnection,
        diagnostics: Diagnostics,
        catalog: StoreCatalog,
        stream: StoreStream,
        balancer: LeaderBalancer,
        quotas: Quotas,
        revocations: RevocationTimes,
        retirements: RetirementWriter,
        statements: StatementWriter,
    ) -> None:
        self._me = me
        self._retirements = retirements
        self._statements = statements
        self._trust = trust
        self._connection = connection
        self._diagnostics = diagnostics
        self._catalog = catalog
        self._stream = stream
        self._balancer = balancer
        self._quotas = quotas
        self._revocations = revocations
        self._ledger: Ledger | None = None
        self._reader: HeaderReader | None = None
        #: held while the ledger is checked, saved or replaced
        self._lock = asyncio.Lock()
        self._checking = asyncio.Lock()
        self._opened = asyncio.Event()
        #: whether a writer waits for the ledger to be saved
        self.is_save_due = False
        #: whether the next round must check the stream
        self.is_check_due = False
        self._saves = RoundLimiter(SAVE_ROUNDS * SETTLE_S)
        self._rounds = 0

    @property
    def current(self) -> Ledger | None:
        """The ledger, if this voter leads and has opened it."""
        ledger = self._ledger
        return ledger if ledger is not None and ledger.term == self._catalog.leading_term() else None

    @property
    def is_behind(self) -> bool:
        """See `CountingLag.is_behind`."""
        return (ledger := self.current) is not None and ledger.lag.is_behind

    async def ledger(self) -> Ledger:
        """Return the ledger, to read it. Raises the same errors as `checked`."""
        if (ledger := self.current) is not None:
            return ledger
        async with self.checked(None) as opened:
            return opened

    def hurry(self) -> None:
        """See `HeaderReader.hurry`."""
        if self._reader is not None:
            self._reader.hurry()

    async def wait_until_counted(self) -> bool:
        """Wait briefly until the ledger has reached the end of the stream. Return whether it has."""
        if (ledger := self.current) is None:
            return False
        await wait_for_event(ledger.has_counted, COUNT_S)
        return ledger.has_counted.is_set()

    async def count_until_now(self) -> bool:
        """Wait briefly until the ledger has counted all that is stored now. Return whether it has.

        Raises the same errors as `checked`.
        """
        ledger = await self.ledger()
        last_seq = (await self._stream.info(ledger.head.stream)).state.last_seq
        loop = asyncio.get_running_loop()
        end_s = loop.time() + COUNT_S
        self.hurry()
        while ledger.counted.seq < last_seq and loop.time() < end_s:  # noqa: ASYNC110 - counting has no event
            await asyncio.sleep(COUNT_S / 40)
        return ledger is self.current and ledger.counted.seq >= last_seq

    async def check(self) -> None:
        """Check the stream now. Concurrent callers share one check. Raises the same errors as `checked`."""
        shares = self._checking.locked()
        async with self._checking:
            if not shares:
                async with self.checked(None):
                    pass

    @contextlib.asynccontextmanager
    async def checked(self, address: str | None) -> AsyncGenerator[Ledger]:
        """Check the stream, and then lock the ledger. A missing stream is created.

        The check covers one route, or with None the next routes in the rotation.

        :raises NotLeader, NoQuorum: if this voter does not lead
        :raises MeshfoldError: in the same cases as `JetStream.request`
        """
        term = await self._catalog.lead()
        async with self._lock:
            if not self._is_in_rules:
                raise rules_changed()
            ledger = self.current
            head = self._catalog.head(self._stream.alias)
            name = await self._stream.find()
            if ledger is None and head is not None:
                ledger = await self._open(head, term)
            if ledger is None or ledger.head.stream != name or not await ledger.is_intact(address):
                self._ledger = None
                recovery = None
                if ledger is not None and head is not None:
                    recovery = LedgerRecovery(self._catalog, self._stream, ledger, head)
                    await recovery.close_ledger()
                ledger = await self._open(await self._begin(name, head, recovery), term)
            self._ledger = ledger
            self._opened.set()
            yield ledger

    async def remove_route(self, address: str) -> None:
        """Remove the messages of a route, and then its records. Raises the same errors as `checked`."""
        await self.count_until_now()
        async with self.checked(address) as ledger:
            if address in ledger.routes:
                await ledger.trim(address, await ledger.end_seq())
        # This can take long, so the ledger is not locked.
        await ledger.purger.purge(address)
        async with self.checked(address) as ledger:
            if address in ledger.routes:
                await ledger.remove(address)

    @property
    def _is_in_rules(self) -> bool:
        return self._stream.alias in self._catalog.streams.aliases

    async def delete_unused(self) -> None:
        """Delete the stream if the rules no longer have it. It then has no routes.

        Raises the same errors as `checked`.
        """
        alias = self._stream.alias
        async with self._lock:
            name = await self._stream.find()
            await self._catalog.lead()
            if self._is_in_rules:
                return
            self._ledger = None
            self._quotas.streams.pop(alias, None)
            self._diagnostics.problems.clear(self._stream.problem(PROBLEM), stopped=True)
            if name is not None:
                await self._stream.delete_stream(name)
            await self._catalog.remove_head(alias)

    async def _open(self, head: StreamHead, term: int) -> Ledger:
        await self._catalog.prefetch(head.alias)
        return Ledger(
            me=self._me,
            trust=self._trust,
            subjects=self._stream.subjects,
            diagnostics=self._diagnostics,
            catalog=self._catalog,
            stream=self._stream,
            quotas=self._quotas,
            revocations=self._revocations,
            head=head,
            term=term,
        )

    async def _begin(
        self, name: str | None, last: StreamHead | None, recovery: LedgerRecovery | None
    ) -> StreamHead:
        """Begin a generation."""
        name = name or await self._balancer.create(self._stream)
        head = StreamHead(name, new_generation(self._stream.alias))
        if last is None or recovery is None:
            await self._catalog.put_head(head)
        else:
            cleaned_ns = min(max(last.cleaned_ns, last.counted.time_ns), self._me.clock.now_ms() * 10**6)
            head = structs.replace(
                head, losses=last.losses + 1, after_ms=last.after_ms, cleaned_ns=cleaned_ns
            )
            head = await recovery.begin(head)
            what = "the broker has lost stored events; `meshfold status` shows those that are not refilled"
            _log.warning("%s: %s", self._me.name, what)
            self._diagnostics.audit.record(self._me.name, "store", name, False, what)
        return head

    async def run(self) -> None:
        """Manage the stream whenever this voter leads, until cancelled."""
        problems = self._diagnostics.problems
        while True:
            try:
                if (
                    self._catalog.leading_term() is not None
                    and self._catalog.head(self._stream.alias) is not None
                ):
                    ledger = await self.ledger()
                    await first_of(self._monitor(ledger), ledger.purger.run(problems))
                    continue
                problems.clear(self._stream.problem(PROBLEM))
            except MeshfoldError as error:
                self._report(error)
            self._opened.clear()
            await wait_for_event(self._opened, SETTLE_S)

    def _report(self, error: MeshfoldError) -> None:
        if not isinstance(error, NotLeader):
            self._diagnostics.problems.report(
                self._stream.problem(PROBLEM),
                f"{self._stream.problem('durable routes')} are not kept: {error}",
            )

    async def _follow(self, ledger: Ledger, inbox: str, after: StreamOffset) -> FollowResponse:
        if self.current is ledger:
            async with self.checked(None):
                pass
        if self.current is not ledger:
            raise StoreDamaged("the ledger was replaced")
        # The last consumer may have ended because a server has restarted.
        ledger.positions.begin_epoch()
        name = ledger.head.stream
        return FollowResponse(
            await self._stream.consume(
                name, self._me.identity.tag, inbox, (), seq=after.seq + 1, headers_only=True
            )
        )

    def _create_puller(self, ledger: Ledger) -> HeaderPuller | None:
        if not self._stream.can_pull:
            return None
        ledger.positions.begin_epoch()
        return HeaderPuller(self._connection, self._stream, self._me.identity.tag, ledger.head.stream)

    async def _monitor(self, ledger: Ledger) -> None:
        """Count messages until the ledger is replaced."""
        loop = asyncio.get_running_loop()
        pushed = EntryReader(
            self._me,
            self._connection,
            self._diagnostics.problems,
            self._stream.jetstream,
            partial(self._follow, ledger),
            ledger.counted,
            windowed=True,
        )
        reader = self._reader = HeaderReader(pushed, partial(self._create_puller, ledger))
        settled = checked = loop.time()
        try:
            while self.current is ledger:
                await self._count_batch(ledger, reader)
                is_regular = loop.time() - settled >= SETTLE_S
                if ledger.urgent or is_regular:
                    check = loop.time() - checked >= CHECK_S
                    await self._settle(ledger, is_regular=is_regular, check=check)
                    settled = loop.time() if is_regular else settled
                    checked = loop.time() if check else checked
        except StoreDamaged:
            if self.current is ledger:
                raise
        finally:
            self._diagnostics.problems.clear(self._stream.problem(LAG_PROBLEM), stopped=True)
            await reader.close()

    async def _count_batch(self, ledger: Ledger, reader: HeaderReader) -> None:
        clock = self._me.clock
        if messages := await reader.next(TURN_MESSAGES):
            began_ms = clock.mono_ms()
            await ledger.count(messages)
            ledger.lag.record_batch(began_ms, clock.mono_ms(), ledger.counted_age_ms)
        if reader.has_caught_up:
            ledger.has_counted.set()
        if reader.is_at_end:
            ledger.lag.record_end()

    async def _settle(self, ledger: Ledger, *, is_regular: bool, check: bool) -> None:
        ledger.lag.report(self._diagnostics.problems, self._stream.problem(LAG_PROBLEM))
        try:
            if check:
                await self._check_if_due(ledger)
            async with self._lock:
                if self.current is not ledger:
                    return
                if is_regular:
                    await ledger.expire_near_quota()
                self.is_save_due |= check and ledger.has_fast_writers
                await ledger.settle()
                await self._save_if_due(ledger, check=check)
                await self._retirements.store_due(ledger)
                await self._statements.store_due(ledger)
            self._diagnostics.problems.clear(self._stream.problem(PROBLEM))
        except MeshfoldError as error:
            # Keep counting, because in a full store that finds what can be removed.
            self.is_check_due = True
            self._report(error)

    async def _check_if_due(self, ledger: Ledger) -> None:
        self._rounds += 1
        is_due = self.is_check_due or not self._rounds % ROUTES_ROUNDS
        self.is_check_due = False
        if not is_due and (ledger.needs_check or not self._rounds % TOTALS_ROUNDS):
            is_due = not await ledger.has_same_messages()
        if is_due:
            await self.check()

    async def _save_if_due(self, ledger: Ledger, *, check: bool) -> None:
        now = asyncio.get_running_loop().time()
        if (check or self.is_save_due) and self._saves.allows(now, is_awaited=self.is_save_due):
            self.is_save_due = False
            self._saves.record(now, await ledger.expire_and_save())
            await ledger.announce_saved()

    async def leave(self) -> None:
        """Save the ledger, before this voter stops."""
        with contextlib.suppress(MeshfoldError, TimeoutError):
            async with asyncio.timeout(SETTLE_S), self._lock:
                await self._revocations.save()
                if (ledger := self.current) is not None:
                    await ledger.settle()
                    await ledger.save()
