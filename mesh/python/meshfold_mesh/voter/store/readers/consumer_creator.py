"""Creates the JetStream consumers with which a reader follows routes.

For each message of a backlog, a consumer with several filters makes nats-server visit every subject that they
match. The backlog of a fleet and another route is therefore read with one consumer for each route.
"""

from typing import Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.store import PARTS_MAX, ConsumerPart, FollowResponse, FollowRoutes
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_mesh.voter.store.readers.consumer_quotas import ConsumerQuotas
from meshfold_security import Identity

__all__ = ("ConsumerCreator",)

#: The most subjects of one consumer, because the server compares each with all others. A partition that
#: would need more gets the entries of all.
SUBJECTS_MAX: Final = 1024
#: From this many matches on, a route with placeholders gets its own consumer for a backlog.
FLEET_ROUTES_MIN: Final = 32


class ConsumerCreator:
    """Serves one query. Its methods raise the errors of `StoreStream` and `ConsumerQuotas.admit`.

    :param name: that of the stream
    """

    def __init__(
        self, stream: StoreStream, name: str, quotas: ConsumerQuotas, reader: Identity, query: FollowRoutes
    ) -> None:
        self._stream = stream
        self._name = name
        self._quotas = quotas
        self._reader = reader
        self._query = query
        self.subjects = self._subjects_of(sorted({Address.parse(route) for route in query.routes}, key=str))
        #: where the consumers begin; see `StoreStream.consume`
        self._seq = self._from_ns = 0

    def _subjects_of(self, addresses: list[Address]) -> list[str]:
        subjects = self._stream.subjects
        if (index := self._query.index) is not None:
            return [subjects.index(index, address.pattern) for address in addresses]
        filtered: dict[str, None] = {}
        for address in addresses:
            partition = self._query.partitions.get(address.text)
            slots = partition.slots if partition is not None and partition.total > 1 else [None]
            filtered |= dict.fromkeys(subjects.entries(address.pattern, slot) for slot in slots)
        if len(filtered) > SUBJECTS_MAX:
            return [subjects.entries(address.pattern) for address in addresses]
        return list(filtered)

    async def create(self, since_ns: int, fleet_routes: int) -> FollowResponse:
        """Return the part of the response that describes the consumers.

        :param fleet_routes: the most matches that any of the routes has
        """
        stream = self._stream
        query = self._query
        if query.first_seq:
            self._seq = await stream.start_at(self._name, query.first_seq, since_ns)
            self._from_ns = since_ns
        else:
            self._seq, self._from_ns = await stream.start_after(self._name, query.after, since_ns)
        end_seq = await stream.end_seq(self._name, self.subjects, self._seq, self._from_ns)
        if not (query.first_seq and stream.can_pull):
            backlog = await self._consume(query.inbox, self.subjects, end_seq, pulled=False)
            if query.pushed_max is None or backlog <= query.pushed_max or not stream.can_pull:
                return FollowResponse(backlog, since_ns, end_seq=end_seq)
            # Nobody subscribes to the push consumer, so the server removes it.
            if 1 < len(self.subjects) <= PARTS_MAX and FLEET_ROUTES_MIN <= fleet_routes < backlog:
                # First, so that no part gets a further message before this one.
                until_seq = (await stream.info(self._name)).state.last_seq
                if parts := list(filter(None, await all_of(map(self._part, range(len(self.subjects)))))):
                    return FollowResponse(
                        backlog, since_ns, pull_from=self._name, end_seq=until_seq, parts=parts
                    )
        backlog = await self._consume(stream.pull_token(query.inbox), self.subjects, end_seq, pulled=True)
        return FollowResponse(backlog, since_ns, pull_from=self._name, end_seq=end_seq)

    async def _part(self, number: int) -> ConsumerPart | None:
        """Return the consumer of one subject, unless that has no backlog."""
        stream = self._stream
        subject = self.subjects[number]
        if not (end_seq := await stream.last_seq(self._name, subject, self._seq, self._from_ns)):
            return None
        # Another voter that responds to the same query chooses the same names.
        inbox = self._query.inbox
        inbox = f"{inbox[:16]}{(int(inbox[16], 16) + 1 + number) % 16:x}{inbox[17:]}"
        backlog = await self._consume(stream.pull_token(inbox), [subject], end_seq, pulled=True)
        return ConsumerPart(inbox, backlog, end_seq)

    async def _consume(self, token: str, subjects: list[str], end_seq: int, *, pulled: bool) -> int:
        """Create a consumer, and return its backlog."""
        await self._quotas.admit(self._reader, token)
        backlog = await self._stream.consume(
            self._name,
            self._reader.tag,
            token,
            subjects,
            seq=self._seq,
            since_ns=self._from_ns,
            pulled=pulled,
        )
        return max(backlog, 1) if end_seq else backlog
