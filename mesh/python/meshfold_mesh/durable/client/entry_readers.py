"""Creates the readers of stored entries, and asks the voters for their JetStream consumers."""

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, StoreDamaged
from meshfold_core.model.problems import Problems
from meshfold_core.model.route import Route
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.durable.client.jetstream import JetStream
from meshfold_mesh.durable.client.puller import Downlink
from meshfold_mesh.durable.client.range_reader import KeptTail, RangeReader
from meshfold_mesh.durable.client.route_states import RouteStates
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.client.writers import Writers
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.ranges import SeqRange
from meshfold_mesh.durable.supersessions import KnownSupersessions
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import (
    DURABLE_FOLLOW,
    DURABLE_PULL,
    DURABLE_RELEASE,
    FollowResponse,
    FollowRoutes,
    IndexPart,
    ReleaseConsumer,
    StreamOffset,
)
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("EntryReaders",)


class EntryReaders:
    """Serves all readers of one node."""

    def __init__(
        self,
        *,
        me: ThisNode,
        connection: BrokerConnection,
        problems: Problems,
        voters: VoterClient,
        jetstream: JetStream,
        writers: Writers,
        route_states: RouteStates,
        scope: Scope,
    ) -> None:
        self._me = me
        self._connection = connection
        self._problems = problems
        self._voters = voters
        self._jetstream = jetstream
        self._writers = writers
        self._route_states = route_states
        self._scope = scope
        self.downlink = Downlink(connection.transport, partial(voters.ask_once, DURABLE_PULL))
        #: those that the voters have named in their responses
        self.supersessions = KnownSupersessions()

    def entries(
        self,
        routes: Sequence[Route[Any]],
        offset: ReaderOffset | None = None,
        has_own_entries: Callable[[], bool] = bool,
    ) -> EntryReader:
        """Return a reader of the entries of routes as they are stored: encrypted and unverified.

        :param has_own_entries: called before each new consumer, for `FollowRoutes.has_own_entries`
        """
        start = offset or ReaderOffset()
        routes = [route for route in routes if not route.local]
        first_after = start.stream_offset

        async def create(inbox: str, after: StreamOffset) -> FollowResponse:
            if not routes:
                return FollowResponse(0, is_bypassed=True)
            # A reader that continues has met the writers already.
            is_first = after == first_after
            matches = await self._route_states.of_matches(routes, start.partitions, writers=is_first)
            query = FollowRoutes(
                [route.address for route in routes],
                inbox,
                after,
                start.since_ns,
                pushed_max=0,
                partitions=start.partitions,
                has_own_entries=has_own_entries(),
            )
            if (puller := reader.puller) is not None:
                query = structs.replace(query, pushed_max=puller.pushed_max, replaces=puller.inbox)
            following = await self._create_consumer(query)
            start.since_ns = following.since_ns
            return structs.replace(following, routes=matches | following.routes)

        reader = EntryReader(
            self._me,
            self._connection,
            self._problems,
            self._jetstream,
            create,
            start.stream_offset,
            downlink=self.downlink,
        )
        return reader

    def ranges(
        self,
        route: Route[Any],
        ranges: Sequence[SeqRange],
        generation: str,
        index: IndexPart | None = None,
        accepts: Callable[[StreamMessage], bool] | None = None,
        tail: KeptTail | None = None,
    ) -> RangeReader:
        """Return a reader of a route's entries, or of a part of its index, in some ranges of the stream.

        The reader skips what `accepts` rejects. It raises `StoreDamaged` once the stream leaves `generation`.
        """

        async def follow(inbox: str, first_seq: int) -> FollowResponse:
            query = FollowRoutes([route.address], inbox, StreamOffset(), 0, first_seq=first_seq, index=index)
            following = await self._create_consumer(query)
            if any(state.generation != generation for state in following.routes.values()):
                raise StoreDamaged("the broker has lost data during a query", path="jetstream", offset=0)
            return following

        async def release(inbox: str) -> None:
            # Otherwise the consumer expires.
            with contextlib.suppress(MeshfoldError):
                await self._voters.ask_once(DURABLE_RELEASE, ReleaseConsumer(inbox))

        return RangeReader(
            me=self._me,
            connection=self._connection,
            problems=self._problems,
            jetstream=self._jetstream,
            downlink=self.downlink,
            follow=follow,
            release=lambda inbox: self._scope.spawn("releasing a consumer", release(inbox)),
            ranges=ranges,
            accepts=accepts,
            tail=tail,
        )

    async def _create_consumer(self, query: FollowRoutes) -> FollowResponse:
        following = await self._voters.ask(DURABLE_FOLLOW, query)
        for writer in following.writers:
            self._writers.learn(writer)
        self.supersessions.learn(following.supersessions)
        return following
