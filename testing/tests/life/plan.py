"""`Plan`: which actions happen in one life, drawn from its seed."""

from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from typing import Final

from testing.tests.life.actions.table import Action
from testing.tests.life.model.history import AT_GATEWAY, FILE, SITE, TABLE
from testing.tests.life.world import AT_WORKERS, MOVABLE, Layout, Release

#: The shares of lives with a large plant, with three voters beyond those, and with a second site. The others
#: get what their actions need and one or two more parts, so they take half the time, and their faults meet
#: these parts more often.
LARGE: Final = 0.2
WITH_VOTERS: Final = 0.15
WITH_SITE: Final = 0.1
#: The parts of a large plant, besides those that its actions need.
LARGE_PARTS: Final = 6
#: How often a consumer that may have `failover` has none at first.
ON_DISK: Final = 0.35
#: The share of lives with two streams.
TWO_STREAMS: Final = 0.5
_PARTS: Final = (TABLE, FILE, *AT_GATEWAY, *AT_WORKERS)


@dataclass(frozen=True)
class Plan:
    """:param rounds: the actions of a round overlap. The plant has to recover before the next round"""

    seed: int
    layout: Layout
    rounds: tuple[tuple[Action, ...], ...]

    @property
    def streams(self) -> int:
        return 2 if Random(f"streams {self.seed}").random() < TWO_STREAMS else 1

    def __str__(self) -> str:
        rounds = ", then ".join(" + ".join(action.name for action in actions) for actions in self.rounds)
        on_disk = self.layout.release.on_disk
        parts = ", ".join(part + " on disk" * (part in on_disk) for part in self.layout.parts)
        return f"{rounds} [{self.layout.voters} voting; streams: {self.streams}; {parts}]"


def plan_of(seed: int, actions: Sequence[Action], layout: Layout | None = None) -> Plan:
    """Return the plan in which these actions overlap.

    :param layout: None: that of the first action, or else one that is drawn
    """
    return Plan(seed, layout or actions[0].layout or _draw_layout(seed, actions), (tuple(actions),))


def draw_plan(seed: int, actions: Sequence[Action]) -> Plan:
    dice = Random(f"plan {seed}")
    first = _draw(dice, actions)
    if first.layout is not None:
        return plan_of(seed, [first])
    overlapping = [action for action in actions if action.layout is None and not action.alone]
    if first.alone:
        rounds: list[tuple[Action, ...]] = [(first,), (_draw(dice, overlapping),)]
        dice.shuffle(rounds)
    else:
        others = [action for action in overlapping if action is not first]
        rounds = [(first, *dict.fromkeys(_draw(dice, others) for _ in range(dice.randint(1, 3))))]
    return Plan(seed, _draw_layout(seed, [action for drawn in rounds for action in drawn]), tuple(rounds))


def _draw(dice: Random, actions: Sequence[Action]) -> Action:
    return dice.choices(actions, [action.weight for action in actions])[0]


def _draw_layout(seed: int, actions: Sequence[Action]) -> Layout:
    dice = Random(f"layout {seed}")
    is_large = dice.random() < LARGE
    parts = [part for action in actions for part in action.needs]
    parts += [dice.choice(action.needs_one_of) for action in actions if action.needs_one_of]
    parts += dice.sample(_PARTS, LARGE_PARTS) if is_large else (dice.choice(AT_WORKERS), dice.choice(_PARTS))
    if dice.random() < WITH_SITE:
        parts.append(SITE)
    has_voters = is_large or dice.random() < WITH_VOTERS or any(action.needs_voters for action in actions)
    release = Release(
        on_disk=frozenset(part for part in MOVABLE if dice.random() < ON_DISK),
        actor_runs="inline" if dice.random() < 0.5 else "thread",
    )
    return Layout(
        tuple(sorted(set(parts))), voters=3 if has_voters else 1, release=release, has_neighbours=True
    )
