"""`Plan`: the devices, the pipeline and the faults that a seed stands for.

A device publishes only its ordinary readings: nothing introduces its origins, or closes their windows.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cached_property
from itertools import pairwise
from math import inf
from random import Random
from typing import Final, Literal, NamedTuple

from testing.tests.differential.oracle import INVALID, METERS, SECOND, Stage, tariff
from testing.tests.differential.pipelines import (
    ALARM,
    BY_ORDER,
    KINDS,
    TEMPLATES,
    Stream,
    delay_s,
    draw_shared,
    draw_stages,
)

HOUR_S: Final = 3600
DAY_S: Final = 24 * HOUR_S
#: The pauses between the busy periods of a plan. Together they last for at most a week.
_PAUSES_S: Final = (0, 40, 400, HOUR_S, DAY_S, 7 * DAY_S)
_CLOCK_ERROR_S_MAX: Final = HOUR_S
_WRONG_DATE_S: Final = 400 * DAY_S
#: For so long after each busy period, time passes second by second.
WATCHED_S: Final = 30
#: A writer reports its clock this long after an event.
QUIET_S: Final = 6
#: By so much a fault sets a clock back.
STEP_S: Final = 100
#: An origin without a maximum age holds its results back until it has been idle for eight days.
IDLE_S: Final = 9 * DAY_S
#: An outage that is longer than that, and the `offline_max` that allows it.
_LONG_OUTAGE_S: Final = 12 * DAY_S
OFFLINE_MAX_S: Final = 14 * DAY_S
#: The maximum age of a device that declares none.
UNDECLARED: Final = "undeclared"
#: The faults that may cause a gap, and the one that must not. `lose` and `reject` apply to the next reading.
LOSSES: Final = (
    "lose",
    "dead letter",
    "reject",
    "omit row",
    "shed",
    "step clock",
    "overstay",
    "long outage",
    "retire",
    "replace",
    "restore",
)
#: The device that they happen to.
VICTIM: Final = "truck-2"
#: The site of the last consumer, and the name of its copy behind a link.
HOME: Final = "local"
COPY: Final = "copy"
#: The name of a further consumer with all stages, whose past is closed while it runs.
CLOSED: Final = "closed"
#: In a plan with such a copy, this node publishes a table of prices on this side.
OFFICE: Final = "office"
PRICES: Final = 3

#: The engine alone, or a simulated mesh: by itself, with a link to a second site, or with gateway files.
Driver = Literal["engine", "mesh", "link", "gateway"]
#: `fleet` is a route with a placeholder. The others are one route, on which each device has its own keys,
#: all have the same keys, or one source carries all devices and makes each key an origin.
Layout = Literal["fleet", "own keys", "shared keys", "source"]
#: What a pipeline may also have: `hysteresis` with delays, and running state behind `key_by`.
Focus = Literal["", "alarms", "shared"]


class Reading(NamedTuple):
    """An event that a device publishes. All times of a plan are seconds since its start."""

    at_s: int
    device: str
    #: 0 for the pipeline's input, 1 for the second input of a join, 2 for a lookup's table, or `PRICES`
    side: int
    key: str | None
    value: float
    #: None if the node stamps the event
    time_s: int | None
    #: why it may come after its results: `late`, `backfill`, `backlog` or `version`
    cause: str = ""

    @property
    def event_s(self) -> int:
        return self.at_s if self.time_s is None else self.time_s


class Correction(NamedTuple):
    """A device replaces one of its readings, or withdraws it."""

    at_s: int
    reading: Reading
    value: float | None
    #: whether an operator erases it instead, with all readings of its key
    is_erasure: bool = False


class Fault(NamedTuple):
    at_s: int
    #: `disconnect`, `reconnect`, `kill`, `refill`, `image`, `deploy`, `redrive`, `close`, or one of `LOSSES`
    what: str
    #: a device, `broker`, `link`, `worker-N` for what runs the consumer with this number, or a part of `Link`
    who: str


class Consumer(NamedTuple):
    """Consecutive stages between two routes."""

    stages: tuple[Stage, ...]
    failover: bool = False
    partitions: int | None = None

    @property
    def further_sides(self) -> list[int]:
        kinds = {stage.kind for stage in self.stages}
        return [side for side, kind in ((1, "join"), (1, "union"), (2, "lookup")) if kind in kinds]

    @property
    def is_handler(self) -> bool:
        return [stage.kind for stage in self.stages] == ["handler"]


class Rewind(NamedTuple):
    """A consumer has wrong code until it is deployed again, and rewound."""

    at_s: int
    consumer: int
    wrong_stages: tuple[Stage, ...]
    #: the time of the seek, or None for the first event
    since_s: int | None


class Variant(NamedTuple):
    """A further consumer of the readings, which is deployed together with an `Edit`."""

    kind: str
    old_stages: tuple[Stage, ...]
    stages: tuple[Stage, ...]


class Edit(NamedTuple):
    """A consumer has other stages until the fault `deploy`."""

    kind: str
    consumer: int
    old_stages: tuple[Stage, ...]
    has_backfill: bool = False
    #: whether its nodes are restarted, or replaced after a `stop` or a `crash`
    replaces_after: Literal["", "stop", "crash"] = ""
    variants: tuple[Variant, ...] = ()


class Link(NamedTuple):
    """The links to the site that runs a copy of the last consumer."""

    #: the sites from `HOME` to that one
    sites: tuple[str, ...]
    #: `events`, `tables`, or nothing
    priority: str
    #: it covers all outages
    offline_max_s: int
    #: by then the links have recovered from the last outage
    recovered_s: int


type Step = Reading | Fault | Correction | Rewind


@dataclass(frozen=True)
class Plan:
    seed: int
    driver: Driver
    layout: Layout
    start_ns: int
    #: the clock of each device
    clocks: dict[str, str]
    #: its maximum age in seconds, `UNDECLARED` or `unbounded`
    ages: dict[str, int | str]
    disorder_s: int
    #: one of `LOSSES`, or nothing
    loss: str
    #: the seconds in which devices may publish
    busy_s: tuple[int, ...]
    #: the seconds that pass one by one
    watched: frozenset[int]
    consumers: tuple[Consumer, ...]
    #: the steps of that loss, the table, and the ends of all outages
    frame: tuple[Reading | Fault, ...]
    #: the other readings and faults. The rule holds for any subset of them
    body: tuple[Reading | Fault | Correction, ...]
    #: all results before this time must be final in the end
    horizon_s: int
    #: the end of the run, which is late enough for that
    close_s: int
    rewinds: tuple[Rewind, ...] = ()
    link: Link | None = None
    edit: Edit | None = None
    #: the results of `CLOSED` before this time are closed at the fault `close`
    closed_s: int | None = None

    @property
    def stages(self) -> tuple[Stage, ...]:
        return tuple(stage for consumer in self.consumers for stage in consumer.stages)

    @property
    def sides(self) -> list[int]:
        return [0, *Consumer(self.stages).further_sides]

    @property
    def slack_s(self) -> int:
        """How long a connected device may take to store a reading, or to restart."""
        return 0 if self.driver == "engine" else 10

    @property
    def lead_s(self) -> int:
        """How far a watermark may be ahead of the time."""
        return 61 if "ahead" in self.clocks.values() else 0

    def age_s(self, device: str) -> int:
        return age if isinstance(age := self.ages[device], int) else 0

    def age_of(self, reading: Reading) -> int | str:
        return self.ages[reading.device] if reading.side < 2 else "unbounded"

    def is_watched(self, since_s: float, until_s: float) -> bool:
        return all(second in self.watched for second in range(int(since_s), int(until_s) + 2))

    @property
    def timed_sides(self) -> range:
        return range(2 if any(stage.kind == "join" for stage in self.stages) else 1)

    @cached_property
    def steps(self) -> list[Step]:
        steps: list[Step] = [*self.frame, *self.body, *self.rewinds]
        # A reduced plan may lack the reading of a correction.
        known = set(map(id, self.body))
        steps = [step for step in steps if not isinstance(step, Correction) or id(step.reading) in known]
        return sorted(steps, key=lambda step: step.at_s)

    @cached_property
    def late(self) -> list[Reading]:
        """The readings and the rows of tables that are drawn as late, or are corrected."""
        corrected = [step.reading for step in self.steps if isinstance(step, Correction)]
        return [*corrected, *(step for step in self.steps if isinstance(step, Reading) and step.cause)]

    @property
    def is_rewound_at_end(self) -> bool:
        """Whether one rewind follows an edit and all input."""
        return self.edit is not None and bool(self.rewinds)

    @property
    def is_redriven(self) -> bool:
        return any(isinstance(step, Fault) and step.what == "redrive" for step in self.frame)

    def readings(self, device: str) -> list[Reading]:
        """Return what a device publishes, without tables."""
        own = (step for step in self.steps if isinstance(step, Reading) and step.device == device)
        return [reading for reading in own if reading.side < 2]

    def outage(self, who: str) -> tuple[float, float]:
        """Return when something is disconnected and reconnected, or infinity."""
        faults = [step for step in self.steps if isinstance(step, Fault) and step.who == who]
        begin_s = next((fault.at_s for fault in faults if fault.what == "disconnect"), inf)
        ends = (fault.at_s for fault in faults if fault.what == "reconnect" and fault.at_s > begin_s)
        return begin_s, next(ends, inf)

    def first_version(self, number: int) -> Consumer:
        """Return a consumer as it is deployed at the start."""
        if self.edit and self.edit.consumer == number:
            return self.consumers[number]._replace(stages=self.edit.old_stages)
        wrong = (rewind.wrong_stages for rewind in self.rewinds if rewind.consumer == number)
        return self.consumers[number]._replace(stages=next(wrong, self.consumers[number].stages))

    def route_side(self, reading: Reading) -> int:
        """Return the side whose route has a reading. One device writes the second input of a union."""
        return reading.side or int(self.stages[0].kind == "union" and reading.device == VICTIM)

    def declared_sides(self, device: str) -> list[int]:
        """Return the sides whose routes a device declares at the start."""
        if (device, self.loss, self.layout) != (VICTIM, "long outage", "fleet"):
            return []
        return [side or int(self.stages[0].kind == "union") for side in self.timed_sides]

    def time_ns(self, seconds: int) -> int:
        return self.start_ns + seconds * SECOND

    def __str__(self) -> str:
        consumers = " -> route -> ".join(
            ".".join(map(repr, consumer.stages))
            + (
                f" [{consumer.partitions} partitions]"
                if consumer.partitions
                else " [failover]" * consumer.failover
            )
            for consumer in self.consumers
        )
        further = "".join(f"; {part}" for part in (*self.rewinds, self.link, self.edit) if part)
        clocks = ", ".join(f"{clock} ({self.ages[device]})" for device, clock in self.clocks.items())
        return (
            f"{self.driver}, {self.layout}, {self.loss or 'no loss'}, clocks {clocks}: {consumers}{further}"
        )


def draw_plan(
    seed: int, *, in_mesh: bool, with_rewinds: bool = False, focus: Focus = "", attempt: int = 0
) -> Plan:
    """:param attempt: selects another plan for the same seed"""
    drivers: tuple[Driver, ...] = ("gateway", "mesh", "link", "mesh", "mesh")
    if with_rewinds:
        # The wrong stages have no templates for gateway files.
        drivers = ("link", "mesh", "mesh", "mesh", "mesh")
    driver = drivers[seed % len(drivers)] if in_mesh else "engine"
    return _Draw(seed, driver, attempt, with_rewinds=with_rewinds).plan(focus)


class _Draw:
    def __init__(self, seed: int, driver: Driver, attempt: int, *, with_rewinds: bool = False) -> None:
        self.seed = seed
        self.with_rewinds = with_rewinds
        self.driver: Driver = driver
        self.dice = dice = Random(f"{driver} {seed}" + "+" * attempt)
        self.is_large = driver == "engine"
        layouts: list[Layout] = ["fleet", "fleet", "fleet", "own keys", "shared keys"]
        self.layout: Layout = dice.choice([*layouts, "source"])
        self.loss = self._draw_loss()
        if self.loss == "reject":
            self.layout = "source"
        elif self.layout == "source" and self.loss not in ("", "dead letter", "shed"):
            self.layout = "fleet"
        self.has_keys = self.layout != "fleet" or dice.random() < 0.7
        self.disorder_s = dice.choice((0, 0, 0, 3))
        clocks = ["right", "right", "behind", "ahead", "wrong date"]
        if self.layout == "source" and not self.is_large:
            # A source rejects times in the future, which the loss `reject` stands for.
            del clocks[3:]
        clocks += ["stamped"] * (0 if self.layout == "source" else 4)
        devices = range(1, dice.randint(2, 4 if self.is_large else 3) + 1)
        self.clocks = {f"truck-{number}": dice.choice(clocks) for number in devices}
        is_long = self.loss in ("overstay", "long outage")
        if self.loss:
            is_stamped = self.loss == "step clock" or (self.layout != "source" and dice.random() < 0.5)
            self.clocks[VICTIM] = "stamped" if is_stamped else "right"
        self.undeclared = "unbounded" if with_rewinds else dice.choice((UNDECLARED, "unbounded"))
        self.ages = {device: self._age(clock) for device, clock in self.clocks.items()}
        self.seconds = self._busy_seconds()
        if is_long:
            self.seconds = [*range(1, 25), *range(_LONG_OUTAGE_S, _LONG_OUTAGE_S + 25)]

    def _draw_loss(self) -> str:
        """Half of the seeds on the engine have a loss. Those in a mesh take them in turn."""
        if self.driver == "engine":
            return self.dice.choice(LOSSES) if self.dice.random() < 0.5 and not self.with_rewinds else ""
        losses = [loss for loss in LOSSES if loss != "shed"]
        has_loss = self.seed % 5 > 2 and not self.with_rewinds
        return losses[(self.seed // 5 * 2 + self.seed % 5 - 3) % len(losses)] if has_loss else ""

    def _busy_seconds(self) -> list[int]:
        seconds: list[int] = []
        left_s = 7 * DAY_S
        begin_s = 1
        for _ in range(self.dice.randint(2, 4) if self.is_large else 2):
            seconds += range(begin_s, begin_s + self.dice.randint(15, 50 if self.is_large else 25))
            pause_s = min(left_s, self.dice.choice(_PAUSES_S))
            left_s -= pause_s
            begin_s = seconds[-1] + 1 + pause_s
        return seconds

    def plan(self, focus: Focus) -> Plan:
        stream = Stream(
            has_devices=self.layout == "fleet",
            has_keys=self.has_keys,
            has_order=self.layout != "shared keys",
            disorder_s=self.disorder_s,
            right_disorder_s=self.disorder_s,
            has_wrong_date="wrong date" in self.clocks.values(),
            is_ahead="ahead" in self.clocks.values(),
        )
        stream = stream.after(Stage("lookup")) if self.loss == "omit row" else stream
        kinds = TEMPLATES if self.driver == "gateway" else KINDS
        draw = draw_shared if focus == "shared" and self.driver != "gateway" else draw_stages
        stages = draw(self.dice, stream, (*kinds, ALARM) if focus else kinds)
        if self.driver == "gateway":
            # The oracle rounds a time-weighted mean with a function.
            stages = [replace(s, aggregate="increase") if s.aggregate in METERS else s for s in stages]
        if first := {"dead letter": "check", "omit row": "lookup"}.get(self.loss):
            stages.insert(0, Stage(first))
        if self.loss in ("overstay", "long outage"):
            stages = [replace(s, kind="map") if s.kind == "lookup" else s for s in stages]
        consumers = self._consumers(stages)
        if self._has_handler(stages):
            consumers = (Consumer((Stage("handler"),)), *consumers)
        workers = [f"worker-{number}" for number in range(len(consumers))]
        others = workers + ["link"] * (self.driver == "link")
        sides = range(2 if any(stage.kind == "join" for stage in stages) else 1)
        # Every clock is right again by then.
        end_s = self.seconds[-1] + 2 + _CLOCK_ERROR_S_MAX * ("ahead" in self.clocks.values())
        delays_s = sum(map(delay_s, stages))
        close_s = end_s + 2 * delays_s + WATCHED_S + STEP_S
        has_table = any(stage.kind == "lookup" for stage in stages)
        is_exact = all(isinstance(age, int) for age in self.ages.values()) and not consumers[0].is_handler
        if not is_exact or len(sides) > 1 or (has_table and self.loss):
            close_s += IDLE_S * (1 + (self.loss == "long outage") + sum(s.kind == "lookup" for s in stages))
        frame = [*self._loss(workers), *(Fault(end_s, "reconnect", who) for who in (*self.clocks, *others))]
        frame += [row for device in self.clocks if has_table for row in self._table(device)]
        body: list[Reading | Fault] = [
            reading for device in self.clocks for reading in self._readings(device, sides)
        ]
        # A handler may repeat events when it is killed.
        body += self._faults(workers[consumers[0].is_handler :])
        # A simulation begins with the year. The other date is shortly before daylight saving time begins.
        start = (
            datetime(2030, 3, 29, 22, 59, tzinfo=UTC)
            if self.is_large
            else datetime(2030, 1, 1, 0, 1, tzinfo=UTC)
        )
        return Plan(
            seed=self.seed,
            driver=self.driver,
            layout=self.layout,
            start_ns=int(start.timestamp()) * SECOND,
            clocks=self.clocks,
            ages=self.ages,
            disorder_s=self.disorder_s,
            loss=self.loss,
            busy_s=tuple(self.seconds),
            watched=frozenset(
                second + more for second in self.seconds for more in (0, WATCHED_S // 2, WATCHED_S)
            ),
            consumers=consumers,
            frame=tuple(frame),
            body=tuple(body),
            horizon_s=end_s + delays_s + 1,
            # No origin ends for nine days after a rewind upstream.
            close_s=close_s + 2 * IDLE_S * (self.with_rewinds and close_s > end_s + IDLE_S),
            rewinds=tuple(self._rewinds(consumers, close_s, int(start.timestamp())))
            if self.with_rewinds
            else (),
        )

    def _has_handler(self, stages: list[Stage]) -> bool:
        """A handler records its input anew, so it passes on neither gaps nor the order between routes."""
        is_plain = self.layout == "fleet" and not (self.loss or self.with_rewinds or self.driver == "gateway")
        return is_plain and all(stage.kind != "join" for stage in stages) and self.dice.random() < 0.4

    def _rewinds(self, consumers: tuple[Consumer, ...], close_s: int, start_s: int) -> Iterator[Rewind]:
        dice = self.dice
        first = dice.randrange(max(1, len(consumers) - 1))
        for number, consumer in enumerate(consumers):
            if number != first and dice.random() > 0.25:
                continue
            stages = list(consumer.stages)
            at_s = dice.choice((dice.choice(self.seconds), self.seconds[-1], close_s + 1))
            place = dice.randrange(len(stages))
            if stages[place].kind in ("tumbling", "session", "count_window") and dice.random() < 0.3:
                stages[place] = replace(stages[place], span=stages[place].span + 1)
                yield Rewind(at_s, number, tuple(stages), None)
                continue
            wrong_s = dice.choice([second for second in self.seconds if second <= at_s])
            bug = Stage(dice.choice(("wrong_map", "wrong_filter")), span=start_s + wrong_s)
            stages.insert(dice.randrange(len(stages) + 1), bug)
            # These results are earlier than the events that they depend on.
            ahead_s = sum(s.span for s in stages if s.kind in ("debounce", "sample", "coalesce_latest"))
            # So are these, by any time, if a later event has arrived first.
            is_unordered = self.disorder_s or "wrong date" in self.clocks.values()
            needs_all = dice.random() < 0.3 or (is_unordered and any(s.kind in BY_ORDER for s in stages))
            yield Rewind(at_s, number, tuple(stages), None if needs_all else wrong_s - ahead_s)

    def _consumers(self, stages: list[Stage]) -> tuple[Consumer, ...]:
        groups = [stages[:1]]
        for stage in stages[1:]:
            if self.dice.random() < (0.9 if self.with_rewinds else 0.7 if self.driver == "link" else 0.5):
                groups.append([])
            groups[-1].append(stage)
        return tuple(self._consumer(tuple(group)) for group in groups)

    def _consumer(self, stages: tuple[Stage, ...]) -> Consumer:
        place = "disk" if self.driver == "gateway" else self.dice.choice(("disk", "failover", "partitions"))
        if place == "partitions" and not any(stage.kind == "key_by" for stage in stages):
            return Consumer(stages, failover=True, partitions=self.dice.choice((2, 3)))
        return Consumer(stages, failover=place != "disk")

    def _keys(self, device: str) -> list[str | None]:
        if self.layout in ("own keys", "source"):
            return [f"{device}-a", f"{device}-b"]
        return ["a", "b"] if self.has_keys else [None]

    def _age(self, clock: str) -> int | str:
        if clock == "stamped":
            return 0
        is_declared = clock == "right" and self.layout != "source" and self.dice.random() < 0.5
        return self.disorder_s + 2 if is_declared else self.undeclared

    def _table(self, device: str) -> Iterator[Reading]:
        """Yield the rows of the table, which come at any time, and apply from the start."""
        for key in self._keys(device):
            if not (self.loss == "omit row" and device == VICTIM and key == self._keys(device)[0]):
                yield Reading(self.dice.choice(self.seconds), device, 2, key, tariff(key), 0)

    def _loss(self, workers: list[str]) -> Iterator[Reading | Fault]:
        """Yield the steps of the one fault that may cause a gap."""
        first_s, at_s = sorted(self.dice.sample(self.seconds, 2))
        time_s = None if self.clocks[VICTIM] == "stamped" else at_s
        reading = Reading(at_s, VICTIM, 0, self._keys(VICTIM)[0], 5, time_s)
        if self.loss == "dead letter":
            yield reading._replace(value=INVALID)
        elif self.loss in ("overstay", "long outage"):
            before_s, after_s = max(pairwise(self.seconds), key=lambda pair: pair[1] - pair[0])
            yield Fault(before_s - 8, "disconnect", VICTIM)
            yield from [Fault(before_s, "overstay", VICTIM)] if self.loss == "overstay" else []
            yield Fault(after_s + 8, "reconnect", VICTIM)
        elif self.loss == "retire":
            yield Fault(self.seconds[-1] + 1, "retire", VICTIM)
        elif self.loss:
            yield from [Fault(first_s, "image", VICTIM)] if self.loss == "restore" else []
            yield Fault(at_s, self.loss, self.dice.choice(workers) if self.loss == "shed" else VICTIM)
            yield from [reading] if self.loss in ("lose", "reject") else []

    def _readings(self, device: str, sides: range) -> Iterator[Reading]:
        dice = self.dice
        clock = self.clocks[device]
        broken_s = dice.choice(self.seconds)
        error_s = dice.choice((20, 200, _CLOCK_ERROR_S_MAX))
        rate = dice.choice((0.03, 0.15, 0.4, 0.8))
        for at_s in self.seconds:
            for side in sides:
                is_wrong_date = clock == "wrong date" and at_s == broken_s
                if dice.random() > rate and not is_wrong_date:
                    continue
                time_s = at_s + _WRONG_DATE_S * is_wrong_date
                if clock == "behind" and at_s > broken_s:
                    time_s = max(broken_s, at_s - error_s)
                elif clock == "ahead" and at_s > broken_s:
                    time_s += error_s
                time_s = max(0, time_s - dice.randint(0, self.disorder_s))
                key = dice.choice(self._keys(device))
                yield Reading(
                    at_s, device, side, key, dice.randint(0, 5), None if clock == "stamped" else time_s
                )

    def _faults(self, workers: list[str]) -> Iterator[Fault]:
        dice = self.dice
        offline = [device for device in self.clocks if dice.random() < 0.6]
        offline += [worker for worker in workers if dice.random() < 0.25]
        if self.loss in ("overstay", "long outage"):
            offline = []
        if dice.random() < 0.3 and not (self.loss or self.with_rewinds):
            yield Fault(dice.choice(self.seconds), "refill", "broker")
        for who in offline + ["link"] * (self.driver == "link"):
            begin_s, end_s = sorted(dice.sample(self.seconds, 2))
            yield Fault(begin_s, "disconnect", who)
            yield Fault(end_s, "reconnect", who)
        for _ in range(dice.randint(0, 8 if self.is_large else 3)):
            yield Fault(dice.choice(self.seconds), "kill", dice.choice([*workers, *workers, *self.clocks]))
