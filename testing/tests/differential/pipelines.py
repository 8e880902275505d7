"""Draws pipelines whose results do not depend on the order of the store."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Final

from testing.tests.differential.oracle import AGGREGATES, METERS, Stage

STAGES_MAX: Final = 3
#: The windows that publish provisional results.
TIME_WINDOWS: Final = ("tumbling", "hopping", "calendar")
#: The stages that depend on neither the order of their input nor its origins, and that sort it by time.
_SORTING: Final = (*TIME_WINDOWS, "session", "buckets")
#: The stages that sort their input by time, and then depend on the order of equal times.
SORTED: Final = ("sorted_scan", "sorted_tours")
#: The stages that depend on the order of their input, and those that also need its times to be ascending.
BY_ORDER: Final = ("scan", "count_window", "distinct", "hysteresis", "take")
_BY_TIME: Final = ("expiring_scan", "tours", "debounce", "throttle", "sample", "coalesce_latest")
KINDS: Final = ("map", "filter", "key_by", "join", "lookup", *_SORTING, *SORTED, *BY_ORDER, *_BY_TIME)
#: `hysteresis` with delays. It is drawn only on request, so that the other seeds keep their pipelines.
ALARM: Final = "alarm"
#: The stages whose state a repair restores, unless they sort their input themselves.
RUNNING: Final = ("scan", "expiring_scan", "distinct", "hysteresis", "tours", "buckets", ALARM)
#: Those whose results are tainted instead of repaired.
_UNBOUNDED: Final = ("count_window", "take")
#: The stages that can fire early.
TIMERS: Final = (
    *("session", "buckets", "tours", "sorted_tours", "debounce", "sample", "coalesce_latest"),
    ALARM,
)
#: The stages for which gateway files have a template.
TEMPLATES: Final = ("key_by", *TIME_WINDOWS, "session", "count_window", "debounce", "throttle", "sample")
_WEIGHTS: Final = {"key_by": 5, "tumbling": 4, "hopping": 2, "join": 2, "lookup": 2, ALARM: 20}
_ZONES: Final = ("UTC", "Europe/Oslo", "Asia/Kathmandu")


@dataclass(frozen=True)
class Stream:
    """What is known about the input of a stage."""

    has_devices: bool
    has_keys: bool
    #: whether the order of each key's events is the same in every run
    has_order: bool
    #: by how many seconds an event may be behind an earlier one of its origin
    disorder_s: int
    #: the same for the second input of a join
    right_disorder_s: int
    has_wrong_date: bool
    #: whether a clock jumps far ahead of the time of storage, which at first fires no timer
    is_ahead: bool
    #: whether the order among all keys of a device is the same in every run
    has_device_order: bool = True
    #: whether it has the keys with which it was published, which are those of the second input
    can_join: bool = True

    def allows(self, kind: str) -> bool:
        if kind == "tours" and self.is_ahead:
            return False
        if kind in (*_BY_TIME, ALARM):
            return self.has_order and not self.disorder_s and not self.has_wrong_date
        return (
            self.can_join
            if kind in ("join", "lookup")
            else self.has_order or kind not in (*BY_ORDER, *SORTED)
        )

    def after(self, stage: Stage) -> Stream:
        if stage.kind == "key_by":
            keeps_order = stage.by in ("device", "parity") and self.has_order and self.has_device_order
            return replace(
                self, has_devices=stage.by == "parity", has_keys=True, has_order=keeps_order, can_join=False
            )
        if stage.kind == "join":
            return replace(self, has_order=False, disorder_s=0, can_join=False)
        if stage.kind in (*_SORTING, *SORTED):
            return replace(
                self,
                has_order=True,
                disorder_s=0,
                has_wrong_date=False,
                is_ahead=False,
                has_device_order=False,
            )
        return self if stage.kind in ("map", "filter") else replace(self, has_device_order=False)


def draw_stages(dice: Random, stream: Stream, kinds: tuple[str, ...]) -> list[Stage]:
    stages: list[Stage] = []
    for _ in range(dice.choice((1, 2, 2, STAGES_MAX, STAGES_MAX, STAGES_MAX))):
        allowed = [kind for kind in kinds if stream.allows(kind)]
        (kind,) = dice.choices(allowed, [_WEIGHTS.get(kind, 1) for kind in allowed])
        stages.append(_draw_stage(dice, kind, stream))
        stream = stream.after(stages[-1])
    return stages


def draw_shared(dice: Random, stream: Stream, kinds: tuple[str, ...]) -> list[Stage]:
    """Draw `key_by`, a stage with running state behind it, and perhaps a further stage."""
    stages = [_draw_stage(dice, "key_by", stream)]
    stream = replace(stream.after(stages[0]), has_order=True)
    stages.append(_draw_stage(dice, dice.choice((*RUNNING, *SORTED)), stream))
    return stages + draw_stages(dice, stream.after(stages[1]), kinds)[: dice.randint(0, 1)]


def _draw_stage(dice: Random, kind: str, stream: Stream) -> Stage:
    stage = Stage(kind, in_python=dice.random() < 0.3)
    if kind == "key_by":
        keys = ["all", *["key"] * stream.has_keys, *["device", "parity"] * stream.has_devices]
        return replace(stage, by=dice.choice(keys))
    if kind not in ("map", "filter", "scan", "sorted_scan", "distinct", "hysteresis", "calendar", "lookup"):
        stage = replace(stage, span=dice.choice((2, 3, 5, 10)))
    if kind in (*TIME_WINDOWS, "session", "count_window"):
        stage = replace(stage, aggregate=dice.choice(("sum", *AGGREGATES)))
    if kind == ALARM:
        stage = replace(stage, slide_s=dice.choice((0, 1, stage.span)))
    if kind == "hopping":
        stage = replace(stage, slide_s=stage.span, span=stage.span * dice.choice((2, 3)))
    if kind in ("tumbling", "hopping"):
        stage = _draw_memory(dice, stage, stream)
    if (
        kind in ("distinct", "count_window", "hysteresis", "take")
        and stage.in_python
        and stream.allows("expiring_scan")
    ):
        stage = replace(stage, expire_s=3)
    if kind == "join":
        stage = replace(stage, is_outer=dice.random() < 0.5)
    if kind in SORTED:
        stage = replace(stage, out_of_orderness_s=4)
    if kind == "calendar":
        stage = replace(stage, zone=dice.choice(_ZONES))
    if kind in (*_SORTING, "join"):
        grace_s = 0 if kind == "buckets" else dice.choice((0, 0, 0, 2, 20))
        disorder_s = stream.right_disorder_s if kind == "join" else stream.disorder_s
        stage = replace(
            stage,
            grace_s=grace_s,
            out_of_orderness_s=max(disorder_s - grace_s, dice.choice((0, 0, 0, 4))),
            idle_s=dice.choice((None, 2, 10)),
        )
    return stage


def _draw_memory(dice: Random, stage: Stage, stream: Stream) -> Stage:
    """Draw what a window remembers of a key without rows."""
    if stream.has_order and dice.random() < 0.3:
        stage = replace(
            stage, aggregate=dice.choice(METERS), in_python=False, expire_s=dice.choice((0, 5, 30))
        )
    if stage.aggregate not in ("min", "max") and dice.random() < 0.3:
        stage = replace(stage, is_outer=True, expire_s=dice.choice((5, 30)))
    return stage


def is_repaired(stages: Sequence[Stage]) -> bool:
    """Return whether no stage has unbounded state, or needs an order that an earlier one has mixed."""
    return not (any(stage.kind in _UNBOUNDED for stage in stages) or has_mixed_order(stages))


def has_mixed_order(stages: Sequence[Stage]) -> bool:
    """Return whether a stage depends on the order of a key's times, which an earlier one mixes."""
    is_held = is_mixed = False
    for stage in stages:
        if is_mixed and stage.kind in (*_BY_TIME, *RUNNING) and not stage.out_of_orderness_s:
            return True
        if stage.kind in (*_SORTING, *SORTED, *TIMERS):
            is_held, is_mixed = True, False
        is_mixed |= stage.kind in ("join", "lookup") or (is_held and stage.kind == "key_by")
    return False


def as_computed(stages: Sequence[Stage]) -> list[Stage]:
    """Return the stages of one consumer with the order in which they take their rows."""
    return [replace(own, by_time=own.kind in RUNNING and is_repaired(stages)) for own in stages]


def is_unsorted(stage: Stage) -> bool:
    """Return whether a stage with unbounded state takes its input in the order of the store."""
    return stage.kind in (*_UNBOUNDED, *RUNNING) and not stage.out_of_orderness_s


def needs_ascending_times(stages: Sequence[Stage]) -> bool:
    """Return whether a stage takes its input in the order of the store, and yet depends on its times."""
    return not is_repaired(stages) and any(
        stage.kind in _BY_TIME or (is_unsorted(stage) and (stage.kind not in BY_ORDER or stage.expire_s))
        for stage in stages
    )


def delay_s(stage: Stage) -> int:
    """Return an upper bound for the event time between a row and the moment when its results are final."""
    span_s = 25 * 3600 if stage.kind == "calendar" else 0 if stage.kind == "key_by" else 2 * stage.span
    return span_s + stage.out_of_orderness_s + stage.grace_s
