"""`History`: what was seen in one life of the plant, as plain data. It is all that the model gets.

Times are simulated seconds since the start. A *reading* is an event that a gateway publishes, and is known by
its number. A *consumer* is a part of the plant that has to handle every reading.
"""

import math
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

# The consumers.
TABLE: Final = "table"
SUMMARIES: Final = "summaries"
ALARMS: Final = "alarms"
TOTALS: Final = "totals"
QUEUE: Final = "queue"
SITE: Final = "site"
PIPELINE: Final = "pipeline"
FILE: Final = "file"
BILLING: Final = "billing"
STOCK: Final = "stock"
ARCHIVE: Final = "archive"
WAREHOUSE: Final = "warehouse"
BALANCE: Final = "balance"

#: They may get a reading again after a fault. All others have one row or result for each.
HANDLERS: Final = (TABLE, SITE, BILLING, STOCK)
SINKS: Final = (ARCHIVE, WAREHOUSE)
#: They run on the first gateway, so they get its readings without the broker.
AT_GATEWAY: Final = (PIPELINE, ARCHIVE)
FIRST_GATEWAY: Final = "gw-1"
#: How often a consumer retries a reading, unless it is the queue or retries for ever.
RETRIES: Final = 3

#: Stands for every node in `Trouble.halts`.
EVERYONE: Final = "*"

Permission = Literal["read", "publish", "write", "lead"]


@dataclass
class Reading:
    """A published reading, and when its gateway was told that it is on its disk, and at the broker."""

    at: float
    gateway: str
    kiln: str
    grams: int
    #: False if a consumer may refuse it, as one that is too large
    usable: bool = True
    queued_at: float | None = None
    durable_at: float | None = None


@dataclass
class Limit:
    """A published value for the right side of the join. Each is higher than the one before."""

    at: float
    grams: int
    durable_at: float | None = None
    #: its event time
    time_ns: int = 0


class Handled(NamedTuple):
    """A row was written for a reading, or a result for it has arrived."""

    at: float
    consumer: str
    reading: int
    grams: int
    #: who numbered the event, and its number. A repeated delivery has the same two
    source: str = ""
    seq: int = 0
    #: the limit that it was joined with: 0 if there was none, and None if the program has no join
    limit: int | None = None
    #: of the program that computed it
    revision: int = 1
    has_alarms: bool = False
    #: for a result: its event time, and whether it is tainted as recomputed
    time_ns: int = 0
    is_recomputed: bool = False


class Failed(NamedTuple):
    """The plant's own code raised for a reading."""

    at: float
    consumer: str
    reading: int
    #: whether it has asked for no retry
    is_rejected: bool = False


class DeadLetter(NamedTuple):
    """The operator has seen a dead letter."""

    at: float
    consumer: str
    reading: int
    reason: str
    #: whether only the result of a window is missing, so that the reading is in the state
    is_result: bool = False


#: `seek` goes back to the first reading, and `rewind` to an event time.
ConsumerAction = Literal["add", "redrive", "discard", "seek", "rewind"]


@dataclass
class Command:
    """The operator has begun to do something to a consumer.

    If it is not confirmed, it may have happened or not.
    """

    at: float
    consumer: str
    action: ConsumerAction
    is_confirmed: bool = False
    #: the event time of a rewind
    time_ns: int = 0
    #: whether `status` has suggested it
    is_advised: bool = False


class TaskSeen(NamedTuple):
    """A row of `meshfold consumer ls`."""

    consumer: str
    running: bool
    lag: int | None
    dead: int
    missed: int


class Audit(NamedTuple):
    """What the commands have said about the consumers, while nothing disturbed the plant."""

    at: float
    #: whether the sensors had stopped, and all readings were handled
    is_idle: bool
    tasks: tuple[TaskSeen, ...]
    #: the dead letters of each consumer in `status`, and of some in `consumer show`
    dead_in_status: dict[str, int]
    dead_shown: dict[str, int]
    #: the sums of `status --flow`
    pending: int
    unexplained: int
    #: the dead letters of each consumer in `status --flow`, which has none for failed results
    dead_in_flow: dict[str, int]


class PermissionChanged(NamedTuple):
    """A node has got a right, or lost it."""

    at: float
    node: str
    permission: Permission
    held: bool


class RouteWithdrawn(NamedTuple):
    """A site has lost the readings.

    The numbers say how often their keys had been rotated before, and afterwards.
    """

    at: float
    site: str
    rotations_before: int
    rotations_after: int


class Read(NamedTuple):
    """A node has seen the value of a reading."""

    at: float
    node: str
    reading: int


class Led(NamedTuple):
    """A node was told that its lease is valid."""

    at: float
    node: str
    token: int


class Written(NamedTuple):
    """The device has applied a setpoint."""

    at: float
    node: str
    token: int
    request: int


@dataclass
class Period:
    begin: float
    end: float = math.inf


@dataclass(kw_only=True)
class Trouble(Period):
    """A time in which the plant was disturbed on purpose."""

    name: str
    #: a word that `status` must say if the trouble lasts. Empty: any problem will do. None: it need not show
    shows: str | None = None
    #: whether it is a warning that must say that word, and not a problem
    warns: bool = False
    #: the gateways that cannot record meanwhile
    halts: tuple[str, ...] = ()
    #: the nodes that have said that they leave, so that nobody misses them
    leaves: tuple[str, ...] = ()
    #: the nodes that cannot go on or start meanwhile, and may end with an error
    may_end: tuple[str, ...] = ()
    #: the consumer that it concerns, if it must not affect any other
    only: str | None = None


@dataclass(kw_only=True)
class SlowConnection(Period):
    """A time in which a consumer had a backlog, a slow connection to its broker, and no other trouble."""

    consumer: str
    bytes_per_s: int
    #: of the backlog, and its last reading
    size_bytes: int
    last: int
    #: what its node has said about losing its voter or its server
    losses: list[str] = field(default_factory=list)


class StatusSeen(NamedTuple):
    """What `meshfold status` said. If it gave no answer, the only problem is its error."""

    asked_at: float
    at: float
    problems: tuple[str, ...]
    answered: bool = True
    warnings: tuple[str, ...] = ()


class Crash(NamedTuple):
    """An error that no action has asked for: a task died, an app raised, or an event is unexplained."""

    at: float
    node: str
    text: str


@dataclass
class Expectation:
    """A result that an honest party must get within some seconds, despite a bad neighbour."""

    at: float
    party: str
    what: str
    expected: object
    within_s: float
    met_at: float | None = None
    result: object = None


class Cost(NamedTuple):
    """Work or state that a bad neighbour has caused, as a count."""

    name: str
    amount: int
    bound: int
    detail: str = ""


class Breach(NamedTuple):
    """Something that a bad neighbour has achieved, and must not."""

    neighbour: str
    detail: str


class WindowUpdate(NamedTuple):
    """A result of a time window."""

    key: str
    #: the last ns of the window
    time_ns: int
    value: int
    is_final: bool
    taints: tuple[str, ...] = ()


@dataclass
class WindowCounts:
    """What a pipeline that counts events in tumbling windows has been sent, and what it has stored."""

    width_ns: int
    #: the key under which each event counts, and its event time
    events: list[tuple[str, int]] = field(default_factory=list)
    #: by event id, in the order of the store
    updates: dict[str, WindowUpdate] = field(default_factory=dict)
    #: the windows that end before this event time must have their last result
    due_ns: int = 0
    #: whether that result may be provisional, because an origin is still behind
    may_wait: bool = False
    #: whether a faulty origin may have gaps
    may_be_partial: bool = False
    late: int = 0


class Formula(NamedTuple):
    """What a valid revision of the sites' gateway file computes."""

    factor: int
    width_ns: int
    has_max: bool


@dataclass(frozen=True)
class RolloutRow:
    start_ns: int
    end_ns: int
    count: int
    sum: float
    max: float | None
    taints: tuple[str, ...]


@dataclass
class SiteLog:
    """A gateway that gets its file from the rules."""

    input_expires: bool
    #: the time and the value of each
    readings: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    rows: list[RolloutRow] = field(default_factory=list[RolloutRow])
    #: the revisions that it has run, in order
    revisions: list[int] = field(default_factory=list[int])
    had_full_disk: bool = False
    is_finished: bool = False


@dataclass
class Sales:
    """The orders for a handler that is only ever stopped cleanly, its effects and its stored results."""

    ordered: list[int] = field(default_factory=list[int])
    charged: list[int] = field(default_factory=list[int])
    receipts: list[int] = field(default_factory=list[int])


class Finding(NamedTuple):
    """What `meshfold status` says about gaps, a loss or dead letters."""

    #: a consumer, or a route
    subject: str
    text: str
    fix: str
    #: the command in `fix`, and its verb
    command: str
    verb: str
    #: the device that a finding about gaps names, which is empty if it names none
    device: str | None = None

    @property
    def is_of_store(self) -> bool:
        return self.command.startswith("route ")


class RowId(NamedTuple):
    #: the consumer that has computed it
    table: str
    key: str
    start_ns: int


class Row(NamedTuple):
    """A final result, and whether it is tainted as partial."""

    value: int
    is_marked: bool


Rows = dict[RowId, Row]


class Loss(NamedTuple):
    """A gap that `consumer show` has listed. An empty device stands for all."""

    consumer: str
    device: str
    since_ns: int
    until_ns: int | None


class Advice(NamedTuple):
    """The operator has run the command of a finding."""

    finding: Finding
    output: str
    #: the findings when that one was gone, or should have been
    remaining: tuple[Finding, ...] = ()
    #: the rows of its consumer, if the operator can read them
    before: Rows | None = None
    after: Rows | None = None
    accepted: tuple[Loss, ...] = ()


class Metered(NamedTuple):
    """A reading of a meter, or its price from a time on."""

    meter: str
    time_ns: int
    value: int


class Table(NamedTuple):
    """What a consumer sums up, and the consumers that its input passes."""

    width_ns: int
    upstream: tuple[str, ...] = ()
    is_by_meter: bool = False


@dataclass
class Billing:
    """A fleet of meters, and the sums of their readings times their prices."""

    consumers: tuple[str, ...]
    tables: dict[str, Table]
    #: whether a reading may be gone for good
    may_lose: bool = False
    #: the devices that a finding may name. Empty: an incident has concerned them all
    suspects: set[str] = field(default_factory=set[str])
    readings: list[Metered] = field(default_factory=list[Metered])
    prices: list[Metered] = field(default_factory=list[Metered])
    #: the consumers of which `status` says for good that their checkpoints were lost
    reset: set[str] = field(default_factory=set[str])
    #: what `history` lists as preceding the input of a centre that has started again without checkpoints
    unread: list[Loss] = field(default_factory=list[Loss])
    #: the input whose loss the operator has accepted at the store. A rewind removes or taints its results
    lost_input: list[Loss] = field(default_factory=list[Loss])
    #: the meters that never return, if their stored readings may be gone, too
    vanished: set[str] = field(default_factory=set[str])
    #: the windows that end by this event time must be final
    due_ns: int = 0
    #: the rows after all advice was followed, and after a further rewind of everything
    outcomes: list[Rows] = field(default_factory=list[Rows])
    after_rewind: list[Finding] = field(default_factory=list[Finding])


@dataclass
class History:
    #: the time up to which it was recorded
    now: float = 0.0

    # What the plant has promised.
    consumers: tuple[str, ...] = ()
    #: the valid revisions of the rules with a gateway file, and the gateways that run them
    formulas: dict[int, Formula] = field(default_factory=dict[int, Formula])
    sites: dict[str, SiteLog] = field(default_factory=dict[str, SiteLog])
    has_setpoint: bool = False
    retention_s: float = math.inf
    retention_events: int | None = None
    #: when the sensor of each gateway had something to record
    sensors: dict[str, Period] = field(default_factory=dict)

    # What was done to it.
    troubles: list[Trouble] = field(default_factory=list)
    slow_connections: list[SlowConnection] = field(default_factory=list)
    permissions: list[PermissionChanged] = field(default_factory=list)
    commands: list[Command] = field(default_factory=list)
    withdrawals: list[RouteWithdrawn] = field(default_factory=list)
    #: when the broker lost its store, or the end of it
    store_damaged_at: list[float] = field(default_factory=list)
    #: by gateway, when its outbox was lost for good
    outbox_lost_at: dict[str, float] = field(default_factory=dict)

    # What it did.
    readings: dict[int, Reading] = field(default_factory=dict)
    limits: list[Limit] = field(default_factory=list)
    handled: list[Handled] = field(default_factory=list)
    failed: list[Failed] = field(default_factory=list)
    #: when the operator began to retire a node. What it publishes from then on may be refused
    retired_at: dict[str, float] = field(default_factory=dict)
    dead_letters: list[DeadLetter] = field(default_factory=list)
    #: by consumer and the counter's own name: how many readings it counts as lost, by reason
    losses: dict[tuple[str, str], dict[str, int]] = field(default_factory=dict)
    #: the readings that the store had at the end, if the broker has lost data
    stored: set[int] | None = None
    reads: list[Read] = field(default_factory=list)
    leads: list[Led] = field(default_factory=list)
    writes: list[Written] = field(default_factory=list)
    statuses: list[StatusSeen] = field(default_factory=list)
    advice: list[Advice] = field(default_factory=list[Advice])
    #: the findings that were left when the operator gave up
    unresolved: list[Finding] = field(default_factory=list[Finding])
    billing: Billing | None = None
    #: by handler
    sales: dict[str, Sales] = field(default_factory=dict[str, Sales])
    wrong_queries: list[str] = field(default_factory=list[str])
    #: how the ledger differs from the messages of the broker
    miscounts: list[str] = field(default_factory=list[str])
    audits: list[Audit] = field(default_factory=list)
    crashes: list[Crash] = field(default_factory=list)
    #: by consumer
    windows: dict[str, WindowCounts] = field(default_factory=dict)
    expectations: list[Expectation] = field(default_factory=list)
    costs: list[Cost] = field(default_factory=list)
    breaches: list[Breach] = field(default_factory=list)
    #: by what was repeated: the sizes of files, tables and lists after each repetition
    sizes: dict[str, list[dict[str, int]]] = field(default_factory=dict)

    @property
    def calm_since(self) -> float:
        """When the last trouble ended."""
        return max((trouble.end for trouble in self.troubles), default=0.0)

    def deadline(self, begin: float, calm_s: float) -> float:
        """Return the first time after `begin` at which there has been no trouble for `calm_s` seconds."""
        for trouble in sorted(self.troubles, key=lambda trouble: trouble.begin):
            if trouble.begin < begin + calm_s:
                begin = max(begin, trouble.end)
        return begin + calm_s

    def commands_for(self, consumer: str, *actions: ConsumerAction) -> list[Command]:
        """Return those with some actions, the oldest first."""
        return [
            command for command in self.commands if command.consumer == consumer and command.action in actions
        ]

    def may_be_given_up(self, consumer: str, reading: int) -> bool:
        """Return whether a reading has failed so often, or in such a way,
        that it may become a dead letter.
        """
        failures = [
            failure for failure in self.failed if (failure.consumer, failure.reading) == (consumer, reading)
        ]
        # A job also uses up an attempt when its lease expires.
        retries = 0 if consumer == QUEUE else RETRIES
        return len(failures) > retries or any(failure.is_rejected for failure in failures)

    def counted(self, consumer: str, reason: str) -> int:
        """Return how many losses a consumer has counted for a reason."""
        return sum(counts.get(reason, 0) for (name, _), counts in self.losses.items() if name == consumer)
