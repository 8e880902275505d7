"""Lives of the plant.

A seed always gives the same life, so these tests never fail by chance.
"""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from testing.tests.life.actions.table import ACTIONS
from testing.tests.life.known_failures import KNOWN_FAILURES, remaining_actions
from testing.tests.life.life import Life

pytestmark = pytest.mark.slow

ROOT: Final = Path(__file__).parents[3]
#: It takes about 20 s of CPU time, and others up to 100 s. `make soak` runs many more.
SEED: Final = 117
#: It has a link, which compresses encrypted bytes. So its digest shows any that are not from the seed.
REPEATED_SEED: Final = 3


def check(life: Life) -> None:
    outcome = life.run()
    if not life.as_expected(outcome):
        pytest.fail(life.report(outcome), pytrace=False)


def digests(seeds: str, hash_seed: int) -> list[str]:
    command = [sys.executable, "-m", "testing.tests.life", "--seeds", seeds, "--json"]
    environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return [life["digest"] for life in json.loads(done.stdout)["lives"]]


@pytest.mark.seeds([SEED, *(pytest.param(seed, marks=pytest.mark.soak) for seed in (1, 4))], new=60)
def test_the_plant_keeps_its_promises(seed: int) -> None:
    check(Life(seed))


def test_revisions_reach_sites_that_fail() -> None:
    check(Life(4, actions=("revisions_are_rolled_out",)))


def test_clean_stops_repeat_no_call_of_a_handler() -> None:
    check(Life(1, actions=("handlers_publish_during_clean_stops",)))


@pytest.mark.soak_variants
@pytest.mark.seeds([11], new=60)
def test_the_advice_of_status_repairs_or_explains_every_bill(seed: int) -> None:
    check(Life(seed, actions=("meters_are_billed_despite_incidents",)))


@pytest.mark.soak("three years for each seed; CI runs shorter lives")
@pytest.mark.timeout(2400)
@pytest.mark.seeds([], new=20)
def test_the_plant_runs_for_three_years_without_an_operator(seed: int) -> None:
    check(
        Life(
            seed, actions=("three_years_pass" if seed % 10 else "three_years_pass_with_voters_and_consumers",)
        )
    )


def test_each_known_failure_still_fails_in_its_way() -> None:
    for name in KNOWN_FAILURES:
        check(Life(known=name))


@pytest.mark.parametrize(
    "seeds",
    [
        str(REPEATED_SEED),
        pytest.param("1..20", marks=[pytest.mark.soak, pytest.mark.timeout(1200)]),
    ],
)
def test_a_seed_gives_the_same_life_in_another_process(seeds: str) -> None:
    first = digests(seeds, hash_seed=1)
    assert digests(seeds, hash_seed=2) == first
    assert len(set(first)) == len(first) > 0


def test_the_repeated_seed_has_a_link() -> None:
    assert "site" in Life(REPEATED_SEED).plan.layout.parts


def drawn_actions(*, all_actions: bool) -> set[str]:
    plans = [Life(seed, all_actions).plan for seed in range(8000)]
    return {action.name for plan in plans for actions in plan.rounds for action in actions}


def test_seeds_draw_every_action_that_is_not_known_to_fail() -> None:
    assert drawn_actions(all_actions=False) == {
        action.name for action in remaining_actions() if action.weight
    }
    assert drawn_actions(all_actions=True) == {name for name, action in ACTIONS.items() if action.weight}
