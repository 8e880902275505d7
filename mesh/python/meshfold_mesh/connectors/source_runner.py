"""Reads from a source, saves the readings, and only then acknowledges them."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import first_of
from meshfold_core.ports.connectors import CollectsReadings, Readings, Setup, Source, TakesSetpoints
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.connectors.claimed_keys import ClaimedKeys
from meshfold_mesh.connectors.options import SourceOptions
from meshfold_mesh.connectors.read_progress import BACKLOG_READINGS, ReadProgress
from meshfold_mesh.connectors.runner import OPEN_S, ConnectorRunner
from meshfold_mesh.connectors.setpoints import ServeRequests, SetpointWriter
from meshfold_mesh.connectors.side_routes import quality_route, refused_route
from meshfold_mesh.connectors.source_keys import SourceKeys
from meshfold_mesh.connectors.source_store import SourceStore
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.earlier_runs import EarlierRuns
from meshfold_mesh.durable.reading_writer import ReadingWriter
from meshfold_mesh.durable.writing.outgoing import DurablePublisher
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.rpc.election import Election

__all__ = ("SourceRunner",)

#: Seconds between checks for silent tags.
CHECK_INTERVAL_S: Final = 1.0
#: Seconds after which the connection to a device is considered healthy even without readings. Before that,
#: its first poll may still fail.
QUIET_S: Final = 30.0
#: Maximum number of tags that a problem lists.
NAMED_MAX: Final = 3


class SourceRunner(ConnectorRunner):
    """See `Node.source`."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        parent: Scope,
        committer: Committer,
        shares: Sequence[DurablePublisher],
        writer: ReadingWriter,
        serve: ServeRequests,
        source: Source,
        options: SourceOptions,
        route_keys: SourceKeys,
        claimed_keys: ClaimedKeys,
        election: Election | None,
        earlier: EarlierRuns | None,
    ) -> None:
        super().__init__(parent, options.name, options.route, election)
        self._me = me
        self._trust = trust
        self._graph = me.graph
        self._shutdown = me.shutdown
        self._serve = serve
        self._source = source
        self.options = options
        self.route_keys = route_keys
        self._claimed_keys = claimed_keys
        self._progress = ReadProgress(source, self._loop.time)
        self._store = SourceStore(
            me=me,
            committer=committer,
            shares=shares,
            writer=writer,
            options=options,
            tally=self._tally,
            progress=self._progress,
            earlier=earlier,
            taken_keys=claimed_keys.taken,
        )
        self._client = ""
        self._setup = Setup(self.name, self._client, self.route)
        self._problems = me.graph.problems.part(self._what, self._redact)
        self._scope.defer(self._problems.close)
        #: False while readings accumulate or are written to disk. Tags do not count as silent meanwhile.
        self._listens = False

    def _redact(self, text: str) -> str:
        return self._setup.redact(text)

    async def _prepare_standby(self) -> None:
        await poll_until(lambda: self._trust.policy.was_confirmed)
        self._client = self._client or await self._store.choose_client()

    async def _load(self) -> None:
        self._client = self._client or await self._store.choose_client()
        await self._store.open(replays=self._source.replays)

    async def _work(self) -> None:
        options = self.options
        source = self._source
        store = self._store
        async with self._scope.child("reading") as scope:
            store.share.reporter.add_source(store.number, self._progress.lag_s)
            scope.defer(partial(store.share.reporter.remove_source, store.number))
            while error := await scope.attempt("state", self._load, problem=f"{self._what} cannot start"):
                self._fail(error)
                await self._back_off()
            scope.defer(partial(self._problems.clear, "tags", stopped=True))
            self.route_keys.add(self.name)
            scope.defer(partial(self.route_keys.remove, self.name))
            scope.defer(partial(self._problems.clear, "keys", stopped=True))
            scope.defer(partial(self._problems.clear, "taken keys", stopped=True))
            if store.read_ns:
                await self._mark_gap("the source did not run")
            setpoints = None
            if options.setpoints is not None and isinstance(source, TakesSetpoints):
                setpoints = SetpointWriter(
                    self._graph, scope, self._serve, options.setpoints, source, self._tally
                )
                scope.defer(self._shutdown.track(setpoints.running))
            while True:
                setup = self._setup = Setup(
                    self.name,
                    self._client,
                    self.route,
                    store.offset,
                    has_failover=options.failover,
                    save_offset=store.save_offset,
                    counters=self._tally,
                    problems=self._problems,
                    format_level=self._me.format_level,
                    identities=dict(store.identities),
                )
                await self._connection(setup, partial(self._use, setup, setpoints), source.close)
                await self._mark_gap(self._last_error)
                await self._back_off()

    async def _mark_gap(self, reason: str) -> None:
        if not self._source.replays:
            await self._store.lose_all(reason)
            self._problems.clear("tags")

    async def _use(self, setup: Setup, setpoints: SetpointWriter | None) -> None:
        async with asyncio.timeout(OPEN_S):
            await self._source.open(setup)
        if setup.replaced:
            missing = f"{', '.join(setup.replaced):.200} was recreated, and is read from its start"
            await self._store.save(Readings((), missing=missing), {})
            self._report_gap(missing)
        self._connected()
        self._store.qualities.restart_silence(self._loop.time())
        writing = [] if setpoints is None else [setpoints.serve(setup)]
        self._progress.connected()
        try:
            await first_of(self._read(), self._watch(), *writing)
        finally:
            self._progress.disconnected()

    async def _read(self) -> None:
        loop = self._loop
        source = self._source
        collector = source if isinstance(source, CollectsReadings) else None
        while True:
            self._listens = True
            self._progress.begin_read()
            readings = await source.read()
            self._progress.end_read()
            self._listens = False
            began_s = loop.time()
            next_s = self._scope.tick.after(self.options.linger_s)
            await self._claimed_keys.claim(readings.items)
            await self._store.prepare(readings, self._scope)
            await self._store.save(
                readings, self._setup.identities, is_stamped=getattr(source, "stamps_readings", False)
            )
            self.route_keys.record(self.name, readings.items)
            async with asyncio.timeout(OPEN_S):
                await source.ack()
            self._worked()
            if loop.time() - began_s > CHECK_INTERVAL_S:
                self._store.qualities.restart_silence(loop.time())
            if readings.missing:
                self._report_gap(readings.missing)
            await self._check_silence(began_s)
            saved_s = loop.time()
            if collector is not None:
                await collector.collect(next_s - saved_s)
                self._progress.record_collection(loop.time() - saved_s)
            elif len(readings.items) < BACKLOG_READINGS:
                await asyncio.sleep(next_s - saved_s)

    def _report_gap(self, reason: str) -> None:
        self._tally["gaps"] += 1
        text = f"readings may be missing: {reason} (this is shown until it restarts)"
        self._problems.report("gap", text, severity="warning")

    async def _watch(self) -> None:
        works_s = self._loop.time() + (0.0 if self._source.replays else QUIET_S)
        while True:
            await self._scope.tick.sleep(min(CHECK_INTERVAL_S, self.options.silent_s or CHECK_INTERVAL_S))
            if self._loop.time() > works_s:
                self._scope.clear("connection")
            if self._listens:
                await self._check_silence(self._loop.time())
            await self._store.end_backlog()
            self._report()

    async def _check_silence(self, read_s: float) -> None:
        """:param read_s: until when the readings of the source are saved"""
        if (silent_s := self.options.silent_s) is not None:
            await self._store.lose_silent(read_s - silent_s, f"it has been silent for {silent_s:g} s")

    def _report(self) -> None:
        not_good = {key: state for key, state in self._store.qualities.not_good.items() if key is not None}
        if not_good:
            named = [f"{key} is {level}: {why}" for key, (level, why) in list(not_good.items())[:NAMED_MAX]]
            text = f"tags that are not good: {len(not_good)} ({'; '.join(named)})"
            self._problems.report("tags", text, fix=f"see the route {quality_route(self.route).text}")
        else:
            self._problems.clear("tags")
        if collision := self.route_keys.collisions.get(self.name):
            key, other = collision
            self._problems.report(
                "keys",
                f"the source {other} also publishes the key {key!r:.100}, so their values are mixed",
                fix="give each source its own route, or its own keys",
                severity="warning",
            )
        else:
            self._problems.clear("keys")
        if taken := self._claimed_keys.taken:
            key, node = next(iter(taken.items()))
            self._problems.report(
                "taken keys",
                f"it rejects the readings of {len(taken)} keys that other nodes publish on {self.route.text},"
                f" such as {key!r:.100} of {node}",
                fix="give each source its own route or keys, or both the same name and failover=True."
                f" If the key has moved here, restart or retire {node}",
            )
        else:
            self._problems.clear("taken keys")
        if refused := self._tally["refused"]:
            self._problems.report(
                "refused",
                (f"records rejected since it started: {refused}; the latest: {self._store.last_rejection}"),
                fix=f"they are on the route {refused_route(self.route).text}",
                severity="warning",
            )
