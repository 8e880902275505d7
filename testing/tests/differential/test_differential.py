"""Drawn pipelines give the results of a batch computation. A seed always gives the same run."""

from dataclasses import replace
from itertools import product
from pathlib import Path

import pytest

from testing.tests.differential import oracle
from testing.tests.differential.check import Option, plan_of, report, run
from testing.tests.differential.comparison import NOTHING_COMPARED, Comparison
from testing.tests.differential.edit_plan import EDITS
from testing.tests.differential.link_plan import with_link
from testing.tests.differential.on_engine import run_on_engine
from testing.tests.differential.pipelines import KINDS
from testing.tests.differential.plan import DAY_S, LOSSES, Consumer, Correction, Fault, Reading, draw_plan

pytestmark = pytest.mark.slow

#: Together they draw every stage and every loss.
ENGINE_SEEDS = (*range(1, 41), 48, 51, 82)
MESH_SEEDS = range(1, 31)
#: Together they draw every edit.
EDIT_SEEDS = (*range(20, 29), 30, 32, 58)
#: With rewinds, its copy is behind two links, and has read results that are corrected later.
LINK_SEED = 12
#: By their options: the seeds that must fail, and only because of the bugs among the allowances.
EXPECTED_FAILURES: dict[tuple[Option, ...], set[int]] = {
    # A device has lost readings of which no reader knows.
    (): {103, 4_200_347},
}


class KnownBugError(Exception):
    """A run breaks the rule only as the allowances describe."""


@pytest.fixture
def check(request: pytest.FixtureRequest, seed: int):
    def check(*options: Option) -> None:
        plan = plan_of(seed, options)
        verdict = run(plan)
        # Nobody can list a new seed in advance.
        is_new = request.node.get_closest_marker("soak") is not None
        if seed in EXPECTED_FAILURES.get(options, ()) or (is_new and verdict.bugs):
            reason = "; ".join(verdict.bugs) or "remove the seed from EXPECTED_FAILURES"
            request.applymarker(pytest.mark.xfail(reason=reason, raises=KnownBugError, strict=True))
        text = report(plan, options, [*verdict.bugs, *verdict.differences])
        if verdict.bugs:
            raise KnownBugError(text)
        if verdict.differences:
            pytest.fail(text, pytrace=False)

    return check


@pytest.mark.seeds(ENGINE_SEEDS, new=500)
@pytest.mark.parametrize("options", [(), ("rewinds",)], ids=["right code", "rewinds"])
def test_the_engine_agrees_with_the_oracle(check, options) -> None:
    check(*options)


@pytest.mark.seeds([98, 102, 103, 232, 295], new=0)
def test_the_first_backlog_of_a_device_and_a_clock_step_leave_no_row_wrong_without_a_mark(check) -> None:
    check()


@pytest.mark.seeds([8121, 8298], new=0)
def test_a_repair_leaves_no_open_window_and_no_taint_behind_an_origin_that_has_ended(check) -> None:
    check()


@pytest.mark.seeds([564, 881, 610_011, 610_017, 610_036, 610_044, 610_048], new=0)
def test_a_repair_leaves_exactly_the_taints_and_gaps_that_still_apply(check) -> None:
    check()


@pytest.mark.seeds([920_025, 930_040, 930_399, 910_150], new=0)
def test_a_filled_gap_and_a_state_that_was_given_up_are_repaired(check) -> None:
    check()


@pytest.mark.seeds([1_000_124], new=0)
def test_the_taints_of_a_repair_cause_no_further_one(check) -> None:
    check()


@pytest.mark.seeds([1_030_115, 1_030_153, 1_030_199], new=0)
def test_a_repair_reaches_as_far_as_a_late_event_or_a_taint_has_in_the_live_state(check) -> None:
    check()


@pytest.mark.seeds([960_271], new=0)
def test_a_repair_leaves_it_to_the_live_graph_to_publish_what_an_earlier_window_holds(check) -> None:
    check()


@pytest.mark.seeds([930_050, 930_217, 930_222], new=0)
def test_a_late_row_changes_exactly_the_results_that_it_applies_to(check) -> None:
    check()


@pytest.mark.seeds([930_097, 930_139, 930_101, 930_316], new=0)
def test_a_timer_waits_for_a_result_that_is_being_repaired_or_its_results_are_tainted(check) -> None:
    check()


@pytest.mark.seeds([7, 9, 10, 29, 83, 92, 145], new=200)
def test_the_delays_of_hysteresis_agree_with_the_oracle(check) -> None:
    check("alarms")


@pytest.mark.seeds([1, 2, 3, 4, 8, 16, 34, 38, 127], new=200)
def test_running_state_and_timers_behind_key_by_agree_with_the_oracle(check) -> None:
    check("shared")


@pytest.mark.seeds([960_044, 960_087, 960_280], new=0)
def test_a_repair_leaves_no_taint_for_the_silence_of_a_device_that_it_does_not_depend_on(check) -> None:
    check()


@pytest.mark.seeds(
    [11, 81, pytest.param(148, marks=pytest.mark.soak), 197, 214, 244, 299, 420, 940_083, 940_095], new=200
)
def test_customers_totals_so_far_and_shifts_agree_with_the_oracle(check) -> None:
    check("billing")


@pytest.mark.seeds([970_010], new=0)
def test_an_erasure_in_a_mesh_agrees_with_the_oracle(check, seed: int) -> None:
    plan = plan_of(seed, ["mesh", "billing"])
    assert any(isinstance(step, Correction) and step.is_erasure for step in plan.body)
    check("mesh", "billing")


@pytest.mark.seeds([1, 5], new=30)
@pytest.mark.parametrize(
    "options", [(), pytest.param(("rewinds",), marks=pytest.mark.soak)], ids=["right code", "rewinds"]
)
def test_a_mesh_agrees_with_the_oracle(check, options) -> None:
    check("mesh", *options)


@pytest.mark.seeds([LINK_SEED], new=30)
@pytest.mark.parametrize(
    "options", [("rewinds",), pytest.param((), marks=pytest.mark.soak)], ids=["rewinds", "right code"]
)
def test_a_copy_behind_a_link_agrees_with_the_oracle_and_with_its_original(check, options) -> None:
    check("mesh", "link", *options)


@pytest.mark.seeds(EDIT_SEEDS, new=100)
def test_a_rewind_after_an_edit_and_a_backfill_agrees_with_the_oracle(check) -> None:
    check("edits")


@pytest.mark.seeds([1_230_001], new=0)
def test_a_repair_keeps_the_order_of_states_with_equal_times(check) -> None:
    check("edits")


@pytest.mark.seeds([1_250_087], new=0)
def test_a_repair_finds_the_present_among_states_with_equal_times(check) -> None:
    check()


@pytest.mark.seeds([1_270_258], new=0)
def test_a_late_event_is_repaired_after_the_state_of_its_key_has_expired(check) -> None:
    check("shared")


@pytest.mark.seeds([1_250_167], new=0)
def test_a_left_join_stops_waiting_for_a_partition_that_reports_no_origins(check) -> None:
    check()


@pytest.mark.seeds([6], new=30)
def test_deploys_in_a_mesh_agree_with_the_oracle_without_a_rewind(check) -> None:
    check("mesh", "edits")


def test_the_seeds_draw_every_edit_and_a_backfill() -> None:
    edits = [plan_of(seed, ["edits"]).edit for seed in EDIT_SEEDS]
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
    assert set(run(plan).differences) <= {NOTHING_COMPARED}


def test_the_last_windows_of_a_replaced_device_are_not_late_behind_those_of_its_successor() -> None:
    steps = [
        Reading(2, "truck-2", 0, "a", 3, None),
        Fault(3, "disconnect", "truck-2"),
        Reading(86_886, "truck-2", 0, "b", 4, None),
        Reading(86_887, "truck-2", 0, "a", 4, None),
    ]
    plan = replace(plan_of(5064), body=tuple(steps))
    assert (plan.loss, [stage.kind for stage in plan.stages]) == ("replace", ["tumbling", "calendar"])
    assert not run(plan).differences


@pytest.mark.parametrize("seed", [6030, 6058], ids=["lookup", "left join"])
def test_the_waiting_readings_of_a_replaced_device_are_not_late_behind_its_successor(seed: int) -> None:
    plan = plan_of(seed)
    assert plan.loss == "replace"
    assert not run(plan).differences


def test_a_replay_keeps_an_idle_origin_until_its_unmatched_readings_have_results() -> None:
    readings = [
        Reading(58, "truck-3", 0, "a", 4, 58),
        Reading(59, "truck-3", 0, "b", 3, 59),
        Reading(61, "truck-3", 1, "a", 0, 61),
        Reading(72, "truck-3", 1, "b", 0, 72),
    ]
    plan = replace(plan_of(5186), body=tuple(readings))
    assert [stage.kind for stage in plan.stages] == ["join", "key_by", "tumbling"]
    assert not run(plan).differences


def test_the_gap_of_an_image_from_before_the_first_event_ends_with_the_restore() -> None:
    plan = plan_of(5024, ["mesh"])
    readings = (step for step in plan.body if isinstance(step, Reading) and step.device == "truck-2")
    plan = replace(plan, body=tuple(readings))
    image_s = next(step.at_s for step in plan.frame if isinstance(step, Fault) and step.what == "image")
    assert image_s < plan.readings("truck-2")[0].at_s
    assert not run(plan).differences


def test_a_state_behind_a_window_is_not_right_before_all_slices_of_a_backfill_are_repaired() -> None:
    stages = (
        oracle.Stage("hopping", 15, slide_s=5, aggregate="sum", grace_s=20, is_outer=True, expire_s=5),
        oracle.Stage("distinct"),
        oracle.Stage("sorted_scan", out_of_orderness_s=4),
    )
    readings = [
        Reading(11, "truck-1", 0, "a", 0, 10),
        Reading(3624, "truck-1", 0, "b", 2, 3624),
        Reading(3626, "truck-1", 0, "b", 3, -1_727_993, "backfill"),
        Reading(3626, "truck-1", 0, "b", 2, -1_724_384, "backfill"),
    ]
    plan = replace(draw_plan(47, in_mesh=True, with_rewinds=True), driver="engine", rewinds=())
    assert not run(replace(plan, consumers=(Consumer(stages),), body=tuple(readings))).differences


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
    plans = list(map(plan_of, ENGINE_SEEDS))
    assert {stage.kind for plan in plans for stage in plan.stages} == {*KINDS, "check", "handler"}
    assert {plan.loss for plan in plans} == {*LOSSES, ""}
    outages_s = [
        end.at_s - begin.at_s
        for plan in plans
        for begin, end in zip(plan.body, plan.body[1:], strict=False)
        if isinstance(begin, Fault) and begin.what == "disconnect" and begin.who in plan.clocks
    ]
    assert 7 * DAY_S <= max(outages_s) < 8 * DAY_S


def test_the_seeds_draw_every_cause_of_a_repair() -> None:
    plans = list(map(plan_of, ENGINE_SEEDS))
    assert {own.cause for plan in plans for own in plan.late} >= {"late", "backfill", "backlog", "version"}
    corrections = [step for plan in plans for step in plan.steps if isinstance(step, Correction)]
    assert {step.value is None for step in corrections} == {True, False}
    assert any(plan.is_redriven for plan in plans)
    assert plan_of(5, ["mesh"]).closed_s is not None


def test_the_seeds_check_when_results_appear() -> None:
    outcomes = (run_on_engine(draw_plan(seed, in_mesh=False)) for seed in ENGINE_SEEDS[:30])
    assert any(len(Comparison(outcome).timed()) > 10 for outcome in outcomes)


def test_the_oracle_does_not_import_meshfold() -> None:
    imports = [line for line in Path(oracle.__file__).read_text().splitlines() if "import " in line]
    assert not [line for line in imports if "meshfold" in line or "testing" in line]
