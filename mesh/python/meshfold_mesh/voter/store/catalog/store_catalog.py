"""The records about routes in the control log.

| key below `store/` | record |
|---|---|
| `head`, `head/ALIAS` | the default stream or another one, and how far it was counted |
| `route/ADDRESS` | the declaration of a live or durable route, and its fencing token |
| `usage/ADDRESS` | what the route has in the stream |
| `earlier_usage/ADDRESS` | an older copy of that. See `EarlierUsages` |
| `writer/ADDRESS/TAG` | a node that declared it |
| `cut_offs/ADDRESS/TAG` | the entries of such a node that were rejected |
| `groups/ADDRESS/TAG` | the producer groups that such a node has joined |
| `numbers/ADDRESS/TAG` | the highest sequence numbers of the named producers of such a node |
| `superseded/ADDRESS/ACCOUNT`, `recomputing/ADDRESS` | see `SupersessionRecords` |
| `capacity`, `quotas` | what the broker can hold, and the quotas that an operator has fixed |
| `voter/TAG` | a voter that has stored entries of its own |
| `revoked/ITEM` | when a link of a grant or a key was revoked |
"""

import zlib
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property, reduce
from typing import Any, Final, Literal, NamedTuple, cast

import msgspec

from meshfold_consensus.key_value_store import Index, KeyValueStore
from meshfold_consensus.raft_log import RaftLog
from meshfold_core.model.address import Address
from meshfold_core.model.route import LAZY_BYTES_MAX
from meshfold_core.record_codec import FIRST_LEVEL, Codec, EarlierShape, VersionedCodec
from meshfold_core.schema.descriptor import parse_description
from meshfold_mesh.base.address_index import AddressIndex
from meshfold_mesh.member.consumer_names import CHANGELOGS, TaskName
from meshfold_mesh.protocol.consumers import OUTPUTS_MAX, ConsumerKind, TaskProgress
from meshfold_mesh.protocol.cut_off import CutOff
from meshfold_mesh.protocol.link_table import for_site
from meshfold_mesh.protocol.producer_groups import consumer_group_name
from meshfold_mesh.protocol.producer_numbers import NUMBERS_LEVEL
from meshfold_mesh.protocol.purge import Tombstone
from meshfold_mesh.protocol.store import DeclareRoute, Retention, StreamOffset, Writer
from meshfold_mesh.protocol.streams import DEFAULT_STREAM, alias_of
from meshfold_mesh.rules.streams import StreamRules
from meshfold_mesh.voter.policy.policy_store import POLICY_KEY
from meshfold_mesh.voter.state.credential_renewal import logged_grants
from meshfold_mesh.voter.state.link_registry import PREFIX as LINKS
from meshfold_mesh.voter.state.link_registry import LinkRegistry
from meshfold_mesh.voter.state.member_registry import EXPECTED, NOTHING_UNSENT
from meshfold_mesh.voter.state.parsing import in_turns
from meshfold_mesh.voter.state.rules_log import RULES_KEY, RulesLog
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_mesh.voter.store.catalog.usage_of_level_3 import UsageOfLevel3
from meshfold_security import Grant, Identity, PolicyRecord
from meshfold_security.grant_store import Policy

__all__ = (
    "GROUPS_RECORD",
    "LIVE",
    "NUMBERS_RECORD",
    "PREFIX",
    "ROUTE_RECORD",
    "TASK_RECORD",
    "USAGE_RECORD",
    "WRITER_RECORD",
    "GroupMembership",
    "GroupsRecord",
    "NumbersRecord",
    "RouteRecord",
    "StoreCatalog",
    "StreamHead",
    "TaskRecord",
    "decode_usage",
    "generation_version",
    "heads_after_rebuild",
    "is_compacted",
    "task_key",
)


PREFIX: Final = "durable/"
#: The `delivery` of a route that is not stored.
LIVE: Final = "live"
WRITER_RECORD: Final = Codec("control.writer", Writer)
USAGE_RECORD: Final = Codec(
    "control.route_usage",
    RouteUsage,
    since=4,
    earlier=[EarlierShape(3, UsageOfLevel3, UsageOfLevel3.upgraded)],
)
#: Beyond this number, the oldest tombstones are removed.
TOMBSTONES_MAX: Final = 16_384
_WRITERS_BY_TAG: Final = Index(f"{PREFIX}writer/", lambda key, _: [key.rpartition("/")[2]])
_TOMBSTONES_BY_ROUTE: Final = Index(
    f"{PREFIX}purged/", lambda key, _: [Address.parse(key.split("/")[-2]).tag]
)
_TOMBSTONE: Final = Codec("control.tombstone", Tombstone)
_CAPACITY: Final = Codec("control.capacity", int)
_QUOTAS: Final = Codec("control.quotas", dict[str, int])
_CUT_OFFS: Final = Codec("control.cut_offs", list[CutOff], since=4)
_REVOKED_MS: Final = Codec("control.revocation_time", int)
_DESCRIPTOR: Final = Codec("control.schema_descriptor", dict[str, object], "json")


class StreamHead(msgspec.Struct, frozen=True):
    """The stream. Everything up to `counted` is in the usages."""

    stream: str
    generation: str
    counted: StreamOffset = StreamOffset()
    #: how often the broker has lost data
    losses: int = 0
    #: everything after `counted` was stored after this time, on a voter's clock
    after_ms: int = 0
    #: earlier generations or voters have removed the foreign messages up to this time, by the broker's clock
    cleaned_ns: int = 0
    #: see `EarlierUsages`
    earlier: StreamOffset = StreamOffset()
    #: whether the loss that began this generation included the newest messages
    has_lost_end: bool = False

    @property
    def alias(self) -> str:
        """The name of the stream in the rules."""
        return alias_of(self.generation)


def _head_key(alias: str) -> str:
    return "head" if alias == DEFAULT_STREAM else f"head/{alias}"


class _CheckpointOfLevel3(NamedTuple):
    counted: StreamOffset = StreamOffset()
    attestation: tuple[int, bytes] = (0, b"")


class _HeadOfLevel3(msgspec.Struct, frozen=True):
    stream: str
    generation: str
    counted: StreamOffset = StreamOffset()
    losses: int = 0
    after_ms: int = 0
    cleaned_ns: int = 0
    attestation: tuple[int, bytes] = (0, b"")
    earlier: _CheckpointOfLevel3 = _CheckpointOfLevel3()
    has_lost_end: bool = False

    def upgraded(self) -> StreamHead:
        unchanged = self.stream, self.generation, self.counted, self.losses, self.after_ms, self.cleaned_ns
        return StreamHead(*unchanged, self.earlier.counted, self.has_lost_end)


_HEAD: Final = Codec(
    "control.stream_head",
    StreamHead,
    since=4,
    earlier=[EarlierShape(3, _HeadOfLevel3, _HeadOfLevel3.upgraded)],
)


class _RouteOfLevel3(msgspec.Struct, frozen=True):
    """The fields that `RouteRecord` has had since level 3."""

    delivery: str
    retention: Retention
    secrecy: Literal["sealed", "group", "none"]
    #: the writers' tickets are derived from it; it decrypts nothing
    secret: bytes
    #: the account that declared it first, and the one that has last added a schema. See `RecordQuotas`
    founder: str
    payer: str
    election: str = ""
    token: int = 0
    #: the descriptions of the schemas that the route was declared with, the latest last. They are stored
    #: encoded, because decoding takes 50 times the memory
    schemas: tuple[bytes, ...] = ()
    #: the outline of the latest schema, if that is too large to be listed
    outline: bytes = b""
    #: whether an operator has set the retention, so that writers do not change it
    pinned: bool = False
    #: the id of the latest schema, if the voters have only its outline
    large_schema_id: bytes = b""
    #: the account that has created the declaration, or changed it last
    author: str = ""
    #: whether only the founder, and nodes that replace it, have declared the route
    has_one_writer: bool = False
    #: for a mirror: the retention of the route at its own site
    home_retention: Retention | None = None


class RouteRecord(_RouteOfLevel3, frozen=True):
    """The declaration of a route. A live route has no secret, and its retention has no effect."""

    #: a mirror has the maximum, because only the voters of its own site know the declared one
    lazy_bytes: int | None = None

    def has_current_schema(self, query: DeclareRoute) -> bool:
        """Return whether a writer declares the latest schema."""
        if self.large_schema_id or query.large_schema_id:
            return self.large_schema_id == query.large_schema_id
        return self.schemas[-1] == query.description

    def listed_schema(self) -> dict[str, object]:
        """Return the descriptor of the latest schema, or its outline."""
        return _DESCRIPTOR.decode(self.outline or self.schemas[-1])


def _with_lazy_bytes(old: _RouteOfLevel3) -> RouteRecord:
    """Allow lazy payloads, as level 3 did, unless the values are smaller than a reference to one.

    The next declaration of a writer that may change the record replaces that.
    """
    is_scalar = parse_description(old.outline or old.schemas[-1])["kind"] in ("float", "int", "bool")
    return RouteRecord(**msgspec.structs.asdict(old), lazy_bytes=None if is_scalar else LAZY_BYTES_MAX)


ROUTE_RECORD: Final = Codec(
    "control.route", RouteRecord, since=4, earlier=[EarlierShape(3, _RouteOfLevel3, _with_lazy_bytes)]
)


class GroupMembership(NamedTuple):
    """A writer's membership in a producer group."""

    #: the result of `group_name`
    group: bytes
    #: the consumer that the group runs; empty if it writes for tokens
    consumer: str
    #: when the membership ended, by the broker's clock; 0 if it has not
    end_ns: int = 0


class GroupsRecord(msgspec.Struct, frozen=True):
    """The producer groups of one writer on one route. See `GroupMembers`."""

    node: str
    memberships: list[GroupMembership]


GROUPS_RECORD: Final = Codec("control.producer_groups", GroupsRecord)


class NumbersRecord(msgspec.Struct, frozen=True):
    """The named producers of one writer on one route. See `ProducerNumbers`."""

    node: str
    #: each producer with its highest sequence number, the most recent one last
    numbers: list[tuple[bytes, int]]


NUMBERS_RECORD: Final = Codec("control.producer_numbers", NumbersRecord, since=NUMBERS_LEVEL)


class _TaskRecordOfLevel3(msgspec.Struct, frozen=True):
    name: str
    task: str
    kind: ConsumerKind
    #: the fencing token of its node's lease; 0 without failover
    token: int
    node: str
    node_id: str
    #: the producer id of its outputs
    producer: bytes
    progress: TaskProgress
    #: whether its consumer no longer has this task, or it has never run. The record is retained, so that a
    #: late report does not recreate the task
    is_removed: bool = False
    #: unused
    state_ids: tuple[bytes, ...] = ()
    #: whether a rewind that an operator has requested is pending or in progress
    may_supersede: bool = False


class TaskRecord(_TaskRecordOfLevel3, frozen=True):
    """What a task has last reported. See `ConsumerRecords`."""

    #: see `RegisterTask.resume`
    resume: bytes = b""
    #: the producers that it had on the predecessors of its node
    earlier_producers: tuple[bytes, ...] = ()

    @property
    def routes(self) -> list[str]:
        """The addresses of its consumer's inputs."""
        return [count.route for count in self.progress.inputs]


TASK_RECORD: Final = VersionedCodec(
    "control.task",
    TaskRecord,
    since=5,
    earlier=[EarlierShape(FIRST_LEVEL, _TaskRecordOfLevel3)],
)


def task_key(name: str, node: str, task: str) -> str:
    """Return the key of a task's records. `node` is empty with failover."""
    return f"{name} {node} {task}"


def is_compacted(address: str, record: RouteRecord) -> bool:
    """Whether a route holds a state, whose writer removes the entries that it has replaced."""
    return record.delivery == "latest" or address.startswith(CHANGELOGS)


def generation_version(log: RaftLog) -> int:
    """Return `GroupRow.generation_version`."""
    heads = log.state.snapshot(f"{PREFIX}head").values()
    limits = (log.state.values.get(PREFIX + key) for key in ("quotas", "capacity"))
    generations = sum(zlib.crc32(_HEAD.decode(head.value).generation.encode()) for head in heads)
    return generations + sum(record.version for record in limits if record is not None)


def decode_usage(value: bytes | None, generation: str) -> RouteUsage:
    """Return the usage that a generation has according to a record, or without one."""
    return _in_generation(None if value is None else USAGE_RECORD.decode(value), generation)


def _in_generation(usage: RouteUsage | None, generation: str) -> RouteUsage:
    if usage is None:
        return RouteUsage(generation)
    return usage if usage.generation == generation else usage.continued_in(generation)


def _usage_key(address: str, *, is_earlier: bool) -> str:
    return f"earlier_usage/{address}" if is_earlier else f"usage/{address}"


def heads_after_rebuild(state: KeyValueStore, now_ms: int) -> dict[str, bytes]:
    """Return the records of the heads for a control log that is rebuilt from an old copy, by key.

    That copy does not know the grants under which the lost voters accepted entries, so all of them are kept.
    """
    heads = {key: _HEAD.decode(saved.value) for key, saved in state.snapshot(f"{PREFIX}head").items()}
    return {
        key: _HEAD.encode(msgspec.structs.replace(head, cleaned_ns=now_ms * 10**6))
        for key, head in heads.items()
    }


class StoreCatalog:
    """Reads this voter's copy of the records, which may be stale unless the voter leads.

    Changes raise the same errors as `ControlLog.put`.
    """

    def __init__(self, log: RaftLog, rules: RulesLog) -> None:
        self._log = log
        self.rules = rules
        log.state.add_index(_WRITERS_BY_TAG)
        log.state.add_index(_TOMBSTONES_BY_ROUTE)
        #: the addresses of all routes, including the live ones
        self.declared = AddressIndex()
        #: the addresses of the durable routes, and the same by their tags
        self.index = AddressIndex()
        self.by_tag: dict[bytes, Address] = {}
        #: the mirrors by the tag in the ids of their events, and by site
        self.mirrors: dict[bytes, dict[str, Address]] = {}
        #: by key: the records that `prefetch` has decoded, with their encodings
        self._prefetched: dict[str, tuple[bytes, Any]] = {}
        log.state.observe(f"{PREFIX}route/", self._on_route)

    def _on_route(self, key: str, value: bytes, times: int) -> None:
        text = key.removeprefix(f"{PREFIX}route/")
        (self.declared.add if times > 0 else self.declared.discard)(text)
        if ROUTE_RECORD.decode(value).delivery == LIVE:
            return
        address = Address.parse(text)
        if times > 0:
            self.index.add(text)
            self.by_tag[address.tag] = address
            if address.site is not None:
                self.mirrors.setdefault(address.home_tag, {})[address.site] = address
            return
        self.index.discard(text)
        self.by_tag.pop(address.tag, None)
        if address.site is not None:
            del self.mirrors[address.home_tag][address.site]
            if not self.mirrors[address.home_tag]:
                del self.mirrors[address.home_tag]

    @cached_property
    def task_producers(self) -> dict[tuple[str, bytes], list[bytes]]:
        """The producers of tasks without failover, by node id and output tag. It is kept up to date."""
        producers: dict[tuple[str, bytes], list[bytes]] = {}

        def update(key: str, value: bytes, times: int) -> None:
            task = TASK_RECORD.decode(value)
            for tag in () if task.token or task.is_removed else task.progress.outputs:
                known = producers.setdefault((task.node_id, tag), [])
                (known.append if times > 0 else known.remove)(task.producer)
                if not known:
                    del producers[task.node_id, tag]

        self._log.state.observe(f"{PREFIX}consumer/", update)
        return producers

    @cached_property
    def rewound_tasks(self) -> set[str]:
        """The keys of the tasks with `TaskRecord.may_supersede`. It is kept up to date."""
        keys: set[str] = set()

        def update(key: str, value: bytes, times: int) -> None:
            if TASK_RECORD.decode(value).may_supersede:
                (keys.add if times > 0 else keys.discard)(key.removeprefix(f"{PREFIX}consumer/"))

        self._log.state.observe(f"{PREFIX}consumer/", update)
        return keys

    def former_producers(self, key: str) -> list[bytes]:
        """The producers whose results a task may withdraw, because an operator rewinds it.

        They are those of its consumer's removed partitions, and from before a migration of its checkpoint.
        The voters derive each producer from the node or the consumer, so no task can name another writer.
        """
        if key not in self.rewound_tasks:
            return []
        values = self._log.state.values
        task = TASK_RECORD.decode(values[f"{PREFIX}consumer/{key}"].value)
        saved = self._log.state.snapshot(f"{PREFIX}consumer/{task.name} ").values()
        removed = [record for own in saved if (record := TASK_RECORD.decode(own.value)).is_removed]
        if (
            task.is_removed
            or task.task not in ("0", "main")
            or not any(own.token for own in (task, *removed))
        ):
            return []
        producers = {producer for own in removed for producer in (own.producer, *own.earlier_producers)}
        return sorted(producers - {b"", task.producer, *task.earlier_producers})

    def failover_producers(self, consumer: str, address: Address) -> list[bytes]:
        """The producers of the tasks of a consumer with failover that may write a route."""
        tasks = self._all(f"consumer/{task_key(consumer, '', '')}", TASK_RECORD).values()
        return [
            task.producer
            for task in tasks
            if not task.is_removed
            and (address.tag in task.progress.outputs or len(task.progress.outputs) == OUTPUTS_MAX)
        ]

    def observe_consumers(self, on_change: Callable[[str], None]) -> None:
        """Call a function with the name of a consumer whenever the record of one of its tasks changes."""
        prefix = f"{PREFIX}consumer/"
        self._log.state.observe(prefix, lambda key, *_: on_change(key.removeprefix(prefix).partition(" ")[0]))

    def observe_rules(self, on_change: Callable[[], None]) -> None:
        """Call a function whenever the rules may have changed."""
        self._log.state.observe(RULES_KEY, lambda *_: on_change())

    def observe_sites(self, on_change: Callable[[], None]) -> None:
        """Call a function whenever the record of a linked site changes."""
        self._log.state.observe(f"{LINKS}site/", lambda *_: on_change())

    def _get[T](self, key: str, codec: VersionedCodec[T]) -> T | None:
        saved = self._log.state.values.get(PREFIX + key)
        if saved is None:
            return None
        encoded, record = self._prefetched.pop(key, (None, None))
        return cast("T", record) if encoded is saved.value else codec.decode(saved.value)

    async def prefetch(self, alias: str) -> None:
        """Decode the routes and usages of a stream for their next use, in many turns of the event loop."""
        async for address in in_turns(self.addresses("")):
            codecs: dict[str, VersionedCodec[Any]] = {
                f"route/{address}": ROUTE_RECORD,
                _usage_key(address, is_earlier=False): USAGE_RECORD,
            }
            for key, codec in codecs.items() if self.streams.of(address) == alias else ():
                if (saved := self._log.state.values.get(PREFIX + key)) is not None:
                    self._prefetched[key] = saved.value, codec.decode(saved.value)

    def _all[T](self, prefix: str, codec: VersionedCodec[T]) -> dict[str, T]:
        return {
            key.removeprefix(PREFIX + prefix): codec.decode(saved.value)
            for key, saved in self._log.state.snapshot(PREFIX + prefix).items()
        }

    async def _put(self, key: str, value: bytes) -> None:
        known = self._log.state.values.get(PREFIX + key)
        if known is None or known.value != value:
            await self._log.put(PREFIX + key, value)

    async def lead(self) -> int:
        """Return the term, after proving that this voter leads and has every record."""
        await self._log.get(PREFIX + "head")
        return self._log.status().term

    def leading_term(self) -> int | None:
        """The term in which this voter leads, as far as it knows."""
        return self._log.leading_term

    @property
    def applied_index(self) -> int:
        """The last entry of the control log that this voter has applied. No fencing token is higher."""
        return self._log.state.applied

    @property
    def streams(self) -> StreamRules:
        """Which stream has which route."""
        return self.rules.current.streams

    def head(self, alias: str) -> StreamHead | None:
        """A stream; None if it has not been created."""
        return self._get(_head_key(alias), _HEAD)

    def head_of(self, address: str) -> StreamHead | None:
        """The stream of a route."""
        return self.head(self.streams.of(address))

    def heads(self) -> list[StreamHead]:
        """All streams that have been created."""
        return list(self._all("head", _HEAD).values())

    def consumer_inputs(self) -> set[tuple[str, tuple[str, ...]]]:
        """The name of each consumer, with the addresses of its inputs."""
        tasks = self._all("consumer/", TASK_RECORD).values()
        return {(task.name, tuple(task.routes)) for task in tasks if not task.is_removed}

    def declaration(self, address: str) -> RouteRecord | None:
        """A route, if it is declared."""
        return self._get(f"route/{address}", ROUTE_RECORD)

    def changed_at(self, address: str) -> int:
        """The index in the control log at which the declaration of a route was last written, or 0."""
        saved = self._log.state.values.get(f"{PREFIX}route/{address}")
        return 0 if saved is None else saved.version

    def route(self, address: str) -> RouteRecord | None:
        """A route, if it is durable."""
        record = self.declaration(address)
        return None if record is None or record.delivery == LIVE else record

    def routes(self, alias: str) -> dict[str, RouteRecord]:
        """The durable routes of a stream, by address."""
        addresses = (address for address in self.addresses("") if self.streams.of(address) == alias)
        return {address: record for address in addresses if (record := self.route(address))}

    def addresses(self, prefix: str) -> list[str]:
        """The sorted addresses of the durable routes that begin with `prefix`, which is whole tokens."""
        return sorted(self.index.matching(f"{prefix}>"))

    def usage(self, address: str, generation: str) -> RouteUsage:
        """The usage of a route as it was saved last."""
        return _in_generation(self._get(_usage_key(address, is_earlier=False), USAGE_RECORD), generation)

    def encoded_usages(self, addresses: Iterable[str], *, is_earlier: bool = False) -> dict[str, bytes]:
        """The saved usages of routes or their older copies, by address."""
        values = self._log.state.values
        keys = ((address, PREFIX + _usage_key(address, is_earlier=is_earlier)) for address in addresses)
        return {address: values[key].value for address, key in keys if key in values}

    def writer(self, address: str, tag: bytes) -> Writer | None:
        """A writer of a route."""
        return self._get(f"writer/{address}/{tag.hex()}", WRITER_RECORD)

    def writers(self, address: str) -> dict[str, Writer]:
        """The writers of a route, by hex tag."""
        return self._all(f"writer/{address}/", WRITER_RECORD)

    def routes_of(self, tag: bytes) -> list[str]:
        """The addresses of the routes that have a writer with this tag."""
        return sorted(key.split("/")[-2] for key in self._log.state.find(_WRITERS_BY_TAG, tag.hex()))

    def outputs(self, task: TaskRecord) -> list[Address]:
        """The durable outputs of a task: the routes that it names, if its node is an authorised writer.

        This is not decided when the task reports, because that may precede the declaration of its outputs.
        """
        named = filter(None, map(self.by_tag.get, dict.fromkeys(task.progress.outputs)))
        return [
            address
            for address in named
            if address.site is None
            and f"{PREFIX}writer/{address.text}/{task.node_id}" in self._log.state.values
        ]

    def tombstone(self, address: str, tag: bytes) -> Tombstone | None:
        """What the last purge of a route has removed of a writer."""
        return self._get(f"purged/{address}/{tag.hex()}", _TOMBSTONE)

    def last_purge(self, route_tag: bytes) -> tuple[Address, int] | None:
        """The route with a tag, and the Unix time in ms of its last purge, if it has had one."""
        keys = list(self._log.state.find(_TOMBSTONES_BY_ROUTE, route_tag))
        times_ms = [_TOMBSTONE.decode(self._log.state.values[key].value).purged_ms for key in keys]
        return (Address.parse(keys[0].split("/")[-2]), max(times_ms)) if keys else None

    def last_removal_seq(self, generation: str) -> int:
        """Where the stream ended when a route was last removed in a generation, or 0."""
        tombstones = self._all("purged/", _TOMBSTONE).values()
        return max((tombstone.end_seq_in(generation) for tombstone in tombstones), default=0)

    def groups(self, address: str, tag: bytes) -> GroupsRecord | None:
        """The producer groups of a writer, if it has joined any."""
        return self._get(f"groups/{address}/{tag.hex()}", GROUPS_RECORD)

    def numbers(self, address: str, tag: bytes) -> dict[bytes, int]:
        """The highest sequence number of each named producer of a writer."""
        record = self._get(f"numbers/{address}/{tag.hex()}", NUMBERS_RECORD)
        return {} if record is None else dict(record.numbers)

    def writers_with_number(self, address: str, producer: bytes) -> list[bytes]:
        """The writers whose `numbers` may have a producer. This decodes no record."""
        records = self._log.state.snapshot(f"{PREFIX}numbers/{address}/")
        return [
            bytes.fromhex(key.rpartition("/")[2]) for key, saved in records.items() if producer in saved.value
        ]

    def cut_offs(self, address: str, tag: bytes) -> list[CutOff]:
        """The recorded cut-offs of a writer."""
        return self._get(f"cut_offs/{address}/{tag.hex()}", _CUT_OFFS) or []

    def group_members(self) -> list[tuple[str, bytes]]:
        """The address and the writer's tag of each such record."""
        keys = (key.split("/") for key in self._log.state.snapshot(f"{PREFIX}groups/"))
        return [(address, bytes.fromhex(tag)) for *_, address, tag in keys]

    def runners(self, consumer: str) -> list[Identity]:
        """The nodes that have ever joined the producer group of a consumer, on any route."""
        group = consumer_group_name(consumer)
        runners: dict[str, Identity] = {}
        for key, saved in self._log.state.snapshot(f"{PREFIX}groups/").items():
            *_, address, tag = key.split("/")
            memberships = GROUPS_RECORD.decode(saved.value).memberships if group in saved.value else []
            is_member = any(membership.group == group for membership in memberships)
            if is_member and (writer := self.writer(address, bytes.fromhex(tag))) is not None:
                runners[tag] = Identity.parse(writer.identity)
        return list(runners.values())

    def capacity_bytes(self) -> int:
        """What the broker could hold when that was measured last; 0 if it never was."""
        return self._get("capacity", _CAPACITY) or 0

    def fixed_quotas(self) -> dict[str, int]:
        """The quotas that an operator has set, in bytes by node."""
        return self._get("quotas", _QUOTAS) or {}

    def voter(self, tag: bytes) -> Writer | None:
        """A current or former voter that has stored entries of its own."""
        return self._get(f"voter/{tag.hex()}", WRITER_RECORD)

    def is_expected(self, tag: bytes) -> bool:
        """Whether a member has not stopped cleanly since it was last seen."""
        return EXPECTED + tag.hex() in self._log.state.values

    def has_nothing_unsent(self, tag: bytes) -> bool:
        """Whether an operator has confirmed that a retired node has no unsent events."""
        return NOTHING_UNSENT + tag.hex() in self._log.state.values

    def revoked_ms(self, item: bytes) -> int | None:
        """When a link or a key was revoked, if that was saved."""
        return self._get(f"revoked/{item.hex()}", _REVOKED_MS)

    def removed_ms(self, site: str) -> int:
        """When a site was removed; 0 if it is linked or unknown."""
        record = LinkRegistry(self._log).site(site)
        return 0 if record is None else record.removed_ms

    def copy_retention(self, site: str) -> Retention | None:
        """The retention that the rules set for the mirrors of a site. Of several links, the longest wins."""
        rules = self.rules.current
        record = LinkRegistry(self._log).site(site)
        direct = None if record is None else rules.link_to(site, record.link)
        tables = (table for table in rules.links if table is direct or site in table.origins)
        retentions = [table.copy_retention for table in tables if table.copy_retention is not None]
        return reduce(Retention.longest, retentions) if retentions else None

    def dated_revocations(self) -> set[bytes]:
        """The links and keys for which that was saved."""
        return set(map(bytes.fromhex, self._all("revoked/", _REVOKED_MS)))

    def policy(self) -> Policy | None:
        """The revocations in the control log."""
        saved = self._log.state.values.get(POLICY_KEY)
        return None if saved is None else PolicyRecord.parse(saved.value).policy

    def grants_of(self, holder: Identity) -> list[Grant]:
        """The grants of a node in the control log, including those that have ended."""
        return logged_grants(self._log, holder.node_pub)

    async def put_revoked_ms(self, item: bytes, at_ms: int) -> None:
        """Save when a link or a key was revoked."""
        await self._put(f"revoked/{item.hex()}", _REVOKED_MS.encode(at_ms))

    async def remove_revoked_ms(self, item: bytes) -> None:
        """Remove that time."""
        await self._log.delete(f"{PREFIX}revoked/{item.hex()}")

    async def put_head(self, head: StreamHead) -> None:
        """Save the head."""
        await self._put(_head_key(head.alias), _HEAD.encode(head))

    async def remove_head(self, alias: str) -> None:
        """Remove the head of a stream that was deleted."""
        await self._log.delete(PREFIX + _head_key(alias))

    async def put_route(self, address: str, record: RouteRecord) -> None:
        """Save a route."""
        await self._put(f"route/{address}", ROUTE_RECORD.encode(record))

    def sent_patterns(self) -> dict[str, tuple[str, ...]]:
        """Return the patterns of the routes that the rules send to each linked site."""
        return {
            site.name: for_site(table.sends, site.name)
            for site in LinkRegistry(self._log).sites()
            if not site.removed_at and (table := self.rules.current.link_to(site.name, site.link)) is not None
        }

    async def put_usage(self, address: str, usage: RouteUsage) -> None:
        """Save the usage of a route."""
        await self.put_encoded_usages({address: USAGE_RECORD.encode(usage)})

    async def put_encoded_usages(self, usages: Mapping[str, bytes], *, is_earlier: bool = False) -> None:
        """Save usages or their older copies, by address."""
        saved = self.encoded_usages(usages, is_earlier=is_earlier)
        changed = {address: value for address, value in usages.items() if value != saved.get(address)}
        await self._log.put_many(PREFIX + _usage_key("", is_earlier=is_earlier), changed)

    async def put_writer(self, address: str, tag: bytes, writer: Writer) -> None:
        """Save a writer of a route."""
        await self._put(f"writer/{address}/{tag.hex()}", WRITER_RECORD.encode(writer))

    async def put_tombstones(self, address: str, tombstones: dict[bytes, Tombstone]) -> None:
        """Save the tombstones of a route's writers."""
        for tag, tombstone in tombstones.items():
            await self._put(f"purged/{address}/{tag.hex()}", _TOMBSTONE.encode(tombstone))
        saved = self._all("purged/", _TOMBSTONE)
        for key in sorted(saved, key=lambda key: saved[key].purged_ms)[:-TOMBSTONES_MAX]:
            await self._log.delete(f"{PREFIX}purged/{key}")

    async def put_numbers(self, address: str, tag: bytes, record: NumbersRecord) -> None:
        """Save the sequence numbers of a writer."""
        await self._put(f"numbers/{address}/{tag.hex()}", NUMBERS_RECORD.encode(record))

    async def put_groups(self, address: str, tag: bytes, record: GroupsRecord) -> None:
        """Save the producer groups of a writer."""
        await self._put(f"groups/{address}/{tag.hex()}", GROUPS_RECORD.encode(record))

    async def put_cut_offs(self, address: str, tag: bytes, cut_offs: list[CutOff]) -> None:
        """Save the cut-offs of a writer."""
        await self._put(f"cut_offs/{address}/{tag.hex()}", _CUT_OFFS.encode(cut_offs))

    async def put_capacity(self, size_bytes: int) -> None:
        """Save what the broker can hold."""
        await self._put("capacity", _CAPACITY.encode(size_bytes))

    async def put_fixed_quotas(self, quotas: dict[str, int]) -> None:
        """Save the quotas that an operator has set."""
        await self._put("quotas", _QUOTAS.encode(quotas))

    async def put_voter(self, voter: Identity) -> None:
        """Save that a voter stores entries of its own."""
        await self._put(f"voter/{voter.tag.hex()}", WRITER_RECORD.encode(Writer(voter.raw, [])))

    async def remove(self, address: str) -> None:
        """Remove all records of a route. Removing a changelog also removes its task's record."""
        task = TaskName.of_changelog(address)
        of_task = (
            [f"{kind}/{task_key(task.consumer, '', task.task)}" for kind in ("command", "consumer")]
            if task
            else []
        )
        kinds = "writer", "groups", "numbers", "cut_offs", "superseded"
        of_writers = [key for kind in kinds for key in self._log.state.snapshot(f"{PREFIX}{kind}/{address}/")]
        for key in (
            *(key.removeprefix(PREFIX) for key in of_writers),
            *of_task,
            f"recomputing/{address}",
            f"earlier_usage/{address}",
            f"usage/{address}",
            f"route/{address}",
        ):
            await self._log.delete(PREFIX + key)
