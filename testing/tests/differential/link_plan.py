"""Adds a site behind a link to a plan. It has its own random numbers, so the rest of the plan stays."""

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Final

from testing.tests.differential.plan import (
    COPY,
    DAY_S,
    HOME,
    HOUR_S,
    IDLE_S,
    OFFICE,
    PRICES,
    WATCHED_S,
    Fault,
    Link,
    Plan,
    Reading,
)

#: The site of the copy, and the one that forwards to it.
FAR: Final = "far"
TRANSIT: Final = "transit"
#: Seconds in which a link reconnects after a long outage. They pass one by one, as a jump would prolong it.
RECOVERY_S: Final = 90
_SHORT_OUTAGES_S: Final = (4, 12, 40, 100)
#: The last one is longer than results wait without an `offline_max`.
_LONG_OUTAGES_S: Final = (DAY_S + HOUR_S, 2 * DAY_S, 10 * DAY_S)


def relay_name(receiver: str) -> str:
    """Return the relay of the link to a site."""
    return f"relay-{receiver}"


def link_node(site: str) -> str:
    """Return how a fault names the node that runs the links of a site."""
    return f"link@{site}"


def with_link(plan: Plan) -> Plan:
    dice = Random(f"copy {plan.seed} {len(plan.rewinds)}")
    sites = (HOME, TRANSIT, FAR) if dice.random() < 0.3 else (HOME, FAR)
    priority = dice.choice(("events", "events", "tables", ""))
    outages = list(_outages(dice, plan, sites))
    periods = [range(begin.at_s, end.at_s) for begin, end in zip(outages[::2], outages[1::2], strict=True)]
    offline_max_s = HOUR_S + sum(map(len, periods))
    recoveries = [range(p.stop, p.stop + (RECOVERY_S if len(p) > HOUR_S else WATCHED_S)) for p in periods]
    recovered_s = recoveries[-1].stop
    victims = [COPY, COPY, *map(link_node, sites)]
    kills = [Fault(dice.choice(plan.busy_s), "kill", dice.choice(victims)) for _ in range(dice.randint(0, 3))]
    # The copy gets as much time after the last outage as the others get after theirs.
    delay_s = max(0, recovered_s - max(step.at_s for step in plan.frame))
    return replace(
        plan,
        link=Link(sites, priority, offline_max_s, recovered_s),
        frame=(*plan.frame, *outages),
        body=(*_prices(dice, plan), *plan.body, *kills),
        watched=plan.watched.union(*recoveries),
        # Idle origins count for as long as `offline_max`.
        close_s=plan.close_s + delay_s + IDLE_S * (offline_max_s > IDLE_S - DAY_S),
    )


def _outages(dice: Random, plan: Plan, sites: tuple[str, ...]) -> Iterator[Fault]:
    """Yield two outages that begin during traffic. The first is short."""
    first_s, second_s = sorted(dice.sample(plan.busy_s, 2))
    short_s = dice.choice(_SHORT_OUTAGES_S)
    length_s = dice.choice(_LONG_OUTAGES_S if dice.random() < 0.6 else _SHORT_OUTAGES_S)
    for begin_s, end_s in ((first_s, min(first_s + short_s, second_s)), (second_s, second_s + length_s)):
        relay = relay_name(dice.choice(sites[1:]))
        yield Fault(begin_s, "disconnect", relay)
        yield Fault(end_s, "reconnect", relay)


def _prices(dice: Random, plan: Plan) -> Iterator[Reading]:
    """Yield the versions of a table that changes during traffic.

    A reading that overtakes a version gets an older price. A backdated version that overtakes a reading gives
    it a newer one.
    """
    for number, at_s in enumerate(plan.busy_s, 1):
        if dice.random() < 0.6:
            yield Reading(at_s, OFFICE, PRICES, None, 100 * number, at_s - dice.choice((0, 0, 0, 3)))
