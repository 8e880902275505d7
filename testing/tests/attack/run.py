"""One run: a party attacks and is retired, the others restart, and their results are compared."""

from collections import Counter
from functools import cache
from typing import Final, NamedTuple

from meshfold.testing import SimulatedMesh, simulate
from meshfold_core.concurrency.tasks import all_of
from testing.tests.attack.attacker import Attacker
from testing.tests.attack.plant import (
    CENTRE,
    FIELD,
    METERS,
    PLOTTER,
    RELAY,
    RULES,
    SHARED_LINE,
    SHIP,
    SUMS,
    THIEF,
    WIDTH_S,
    Plant,
    Results,
    relay,
)

COMMAND: Final = "python -m testing.tests.attack"
SENDERS: Final = ("device", "runner", "site")
#: When each step begins, in seconds.
ATTACK_S: Final = 6
RETIRE_S: Final = 24
RESUME_S: Final = 40
END_S: Final = 56


class Outcome(NamedTuple):
    results: Results
    #: see `Attacker.sent`
    sent: Counter[str]


def run(sender: str, seed: int, *, attacks: bool = True) -> Outcome:
    """It raises the errors of `simulate`, also for a failure of an honest node."""
    attacker = Attacker(sender, seed)

    async def scenario(mesh: SimulatedMesh) -> Results:
        mesh.allow_failures(rf"\A({THIEF}|[\w-]+\.{SHIP}):")
        mesh.allow_failures(rf"\A{RELAY}: .*{SHARED_LINE}")
        # The sums of the attacker's own keys.
        mesh.allow_failures("has raised an integer beyond 64 bits")
        mesh.allow_failures(rf"\A{CENTRE}: .*{PLOTTER}")
        own = field = mesh
        if sender == "site":
            field, own = [await mesh.add_site(name) for name in (FIELD, SHIP)]
            back = ["*/flow/litres", "*/flow/curve", "*/tank/level"]
            await mesh.link(
                field, own, routes=["centre/flow/sums"], back=back, options='payloads = ["*/flow/curve"]'
            )
        plant = Plant(mesh, field)
        await plant.start()
        if sender == "runner":
            await mesh.start((RELAY, relay))
        await own.start((THIEF, attacker.app))
        victims = [mesh.node("hub"), mesh.node(CENTRE), *map(field.node, METERS)]
        names = [THIEF, SHIP, *(node.id for node in [own.node(THIEF)] if node)]

        async def attack() -> None:
            await plant.wait_until(ATTACK_S)
            if attacks:
                await attacker.attack(own, [node for node in victims if node], RETIRE_S - ATTACK_S - 2)

        plant.begin()
        await all_of([plant.measure(0, RETIRE_S), attack()])
        await mesh.command(f"link rm {SHIP} --yes" if sender == "site" else f"node retire {THIEF}")
        for name in (THIEF, "link-1", "hub") if sender == "site" else (THIEF,):
            own.kill(name)
        await plant.restart()
        if sender == "runner":
            await mesh.restart(RELAY)
            await plant.wait_until(RESUME_S - 1)
            await plant.follow_status()
        await plant.measure(RESUME_S, END_S)
        # After a rewind, the last total can wait for a progress report.
        await plant.wait_until(END_S + (WIDTH_S if plant.has_rewound else 1))
        results = await plant.results(RESUME_S, END_S - WIDTH_S)
        results["records of the voters"] = plant.records(names)
        first = SHARED_LINE if sender == "runner" else f"own-sums --node {CENTRE}"
        await mesh.command(f"consumer rewind {first} --yes")
        await mesh.advance(8)
        results["rewound consumers"] = await plant.rewound()
        rewound = await plant.results(RESUME_S, END_S - WIDTH_S)
        return results | {"sums after a rewind": rewound[SUMS.text]}

    rules = RULES + (f'line = ["{THIEF}", "{RELAY}"]\n' if sender == "runner" else "")
    with attacker.installed():
        return Outcome(simulate(scenario, seed=seed, rules=rules), attacker.sent)


@cache
def undisturbed(sender: str) -> Results:
    """Return the results of a run in which the sender is honest. They are the same for all seeds."""
    results = run(sender, 0, attacks=False).results
    assert all(results.values()), f"nothing to compare in {results}"
    assert results["final totals"] == list(range(RESUME_S, END_S - WIDTH_S, WIDTH_S))
    assert results["sums after a rewind"] == results[SUMS.text]
    return results


def differences(sender: str, results: Results) -> list[str]:
    found = []
    for name, expected in undisturbed(sender).items():
        if sender == "runner" and name == "complete totals":
            # What it has stated for a consumer with failover does not end with its retirement alone.
            continue
        if (got := results[name]) != expected:
            if isinstance(expected, list):
                got, expected = (
                    [it for it in a if it not in b] for a, b in ((got, expected), (expected, got))
                )
            found.append(f"{name}: {got} instead of {expected}")
    return found
