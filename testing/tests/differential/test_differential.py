"""Drawn pipelines give the results of a batch computation. A seed always gives the same run."""

from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest

from testing.tests.differential import oracle
from testing.tests.differential.check import differences, report
from testing.tests.differential.edit_plan import EDITS, with_edits
from testing.tests.differential.link_plan import with_link
from testing.tests.differential.on_engine import run_on_engine
from testing.tests.differential.pipelines import KINDS
from testing.tests.differential.plan import DAY_S, LOSSES, Fault, Reading, draw_plan

pytestmark = pytest.mark.slow

#: Together they draw every stage and every loss.
ENGINE_SEEDS = (*range(1, 41), 48, 51, 82)
MESH_SEEDS = range(1, 31)
#: With rewinds, its copy is behind two links, and has read results that are superseded later.
LINK_SEED = 12


def check(seed: int, *, in_mesh: bool, with_rewinds: bool = False, has_link: bool = False) -> None:
    plan = draw_plan(seed, in_mesh=in_mesh, with_rewinds=with_rewinds)
    plan = with_link(plan) if has_link else plan
    if found := differences(plan):
        pytest.fail(report(plan, found), pytrace=False)


@pytest.mark.seeds(ENGINE_SEEDS, new=500)
@pytest.mark.parametrize("with_rewinds", [False, True], ids=["right code", "rewinds"])
def test_the_engine_agrees_with_the_oracle(seed: int, with_rewinds: bool) -> None:
    check(seed, in_mesh=False, with_rewinds=with_rewinds)


@pytest.mark.seeds([7, 9, 10, 18, 24, 27, 51], new=200)
def test_the_delays_of_hysteresis_agree_with_the_oracle(seed: int) -> None:
    plan = draw_plan(seed, in_mesh=False, with_alarms=True)
    if found := differences(plan):
        pytest.fail(f"add --alarms to the command: {report(plan, found)}", pytrace=False)


@pytest.mark.seeds([1, 5], new=30)
@pytest.mark.parametrize("with_rewinds", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_a_mesh_agrees_with_the_oracle(seed: int, with_rewinds: bool) -> None:
    check(seed, in_mesh=True, with_rewinds=with_rewinds)


@pytest.mark.seeds([LINK_SEED], new=30)
@pytest.mark.parametrize("with_rewinds", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_a_copy_behind_a_link_agrees_with_the_oracle_and_with_its_original(
    seed: int, with_rewinds: bool
) -> None:
    check(seed, in_mesh=True, with_rewinds=with_rewinds, has_link=True)


@pytest.mark.seeds(range(20, 32), new=100)
def test_a_rewind_after_an_edit_and_a_backfill_agrees_with_the_oracle(seed: int) -> None:
    plan = with_edits(draw_plan(seed, in_mesh=False, with_rewinds=True))
    if found := differences(plan):
        pytest.fail(report(plan, found), pytrace=False)


@pytest.mark.seeds([1], new=30)
def test_a_deploy_in_a_mesh_keeps_its_results_until_the_rewind(seed: int) -> None:
    plan = with_edits(draw_plan(seed, in_mesh=True, with_rewinds=True))
    if found := differences(plan):
        pytest.fail(report(plan, found), pytrace=False)


def test_the_seeds_draw_every_edit_and_a_backfill() -> None:
    edits = [with_edits(draw_plan(seed, in_mesh=False, with_rewinds=True)).edit for seed in range(20, 32)]
    assert {edit.kind for edit in edits if edit} == set(EDITS)
    assert any(edit.has_backfill for edit in edits if edit)


def test_a_replay_of_a_left_join_ends_although_neither_input_has_a_writer_left() -> None:
    readings = [
        Reading(10, "truck-3", 0, "a", 0, 10),
        Reading(22, "truck-3", 1, "b", 1, 3622),
        Reading(604_846, "truck-1", 0, "a", 0, 604_846),
    ]
    plan = replace(draw_plan(970_312, in_mesh=False), body=tuple(readings))
    assert [stage.kind for stage in plan.stages] == ["lookup", "hopping", "join", "hopping"]
    assert not differences(plan)


def test_a_link_only_adds_to_a_plan_and_the_seeds_draw_every_kind_of_link() -> None:
    plans = [draw_plan(seed, in_mesh=True) for seed in MESH_SEEDS]
    linked = list(map(with_link, plans))
    for plan, extended in zip(plans, linked, strict=True):
        assert [step for step in extended.steps if step in plan.steps] == plan.steps
    links = [plan.link for plan in linked if plan.link]
    assert {(len(link.sites), link.priority) for link in links} == {
        *product((2, 3), ("events", "tables", ""))
    }
    assert any(link.offline_max_s > 10 * DAY_S for link in links)


def test_the_seeds_draw_every_stage_and_loss_and_an_outage_of_a_week() -> None:
    plans = [draw_plan(seed, in_mesh=False) for seed in ENGINE_SEEDS]
    assert {stage.kind for plan in plans for stage in plan.stages} == {*KINDS, "check", "handler"}
    assert {plan.loss for plan in plans} == {*LOSSES, ""}
    outages_s = [
        end.at_s - begin.at_s
        for plan in plans
        for begin, end in zip(plan.body, plan.body[1:], strict=False)
        if isinstance(begin, Fault) and begin.what == "disconnect" and begin.who in plan.clocks
    ]
    assert 7 * DAY_S <= max(outages_s) < 8 * DAY_S


def test_the_seeds_check_when_results_appear() -> None:
    outcomes = (run_on_engine(draw_plan(seed, in_mesh=False)) for seed in ENGINE_SEEDS[:30])
    assert any(len(outcome.timed()) > 10 for outcome in outcomes)


def test_the_oracle_does_not_import_meshfold() -> None:
    imports = [line for line in Path(oracle.__file__).read_text().splitlines() if "import " in line]
    assert not [line for line in imports if "meshfold" in line or "testing" in line]
