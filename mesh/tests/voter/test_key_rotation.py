"""When a key is due: by time and by volume, and what a rotation does to the counts."""

from meshfold_mesh.voter.policy.key_rotation import CAUSED_MS, DUE_MAX, INCARNATIONS_MAX, RotationPlan

DAY_MS = 86_400_000
ROUTE = ("read", "logical", "edge", "a", "b", "meta")
OTHER = ("read", "logical", "hub", "a", "b", "meta")


def test_the_root_is_due_by_its_age() -> None:
    plan = RotationPlan(age_ms_max=DAY_MS)
    assert plan.due(2 * DAY_MS, root_age_ms=DAY_MS - 1) == []
    assert plan.due(0, root_age_ms=DAY_MS) == [()]


def test_a_root_that_a_wrong_clock_dated_far_ahead_is_due() -> None:
    plan = RotationPlan(age_ms_max=DAY_MS)
    assert plan.due(0, root_age_ms=-1_000) == []
    assert plan.due(0, root_age_ms=-365 * DAY_MS) == [()]


def test_a_route_is_due_by_its_frames_over_all_lives_of_its_producers() -> None:
    plan = RotationPlan(frames_max=100)
    for life, frames in ((b"1", 40), (b"2", 40), (b"1", 59)):
        plan.sealed(ROUTE, b"edge", life, frames)
    plan.sealed(OTHER, b"hub", b"1", 99)
    assert plan.due(1) == []
    plan.sealed(ROUTE, b"edge", b"2", 41)
    assert plan.due(1) == [ROUTE]


def test_rotating_a_node_begins_the_count_anew_below_it_and_nowhere_else() -> None:
    plan = RotationPlan(frames_max=100)
    plan.sealed(ROUTE, b"edge", b"1", 150)
    plan.sealed(OTHER, b"hub", b"1", 150)
    plan.rotated(ROUTE[:3], 1)
    assert plan.due(1) == [OTHER]
    plan.sealed(ROUTE, b"edge", b"1", 249)
    assert plan.due(1) == [OTHER]
    plan.sealed(ROUTE, b"edge", b"1", 250)
    assert set(plan.due(1 + CAUSED_MS)) == {ROUTE, OTHER}


def test_what_owners_say_causes_a_few_rotations_at_a_time_and_is_bounded() -> None:
    plan = RotationPlan(frames_max=100)
    for life in range(1000):
        plan.sealed(ROUTE, b"edge", life.to_bytes(8, "big"), 1)
        assert plan.due(1) == ([ROUTE] if life >= 99 else [])
    assert len(plan._frames[ROUTE]) == INCARNATIONS_MAX
    for number in range(1000):
        plan.sealed((*ROUTE[:4], str(number), "meta"), str(number).encode(), b"1", 2**63)
    assert len(plan.due(1)) == DUE_MAX


def test_a_producer_that_claims_absurd_numbers_causes_one_rotation_in_a_while() -> None:
    plan = RotationPlan(frames_max=100)
    rotated = 0
    for now_ms in range(0, 3 * CAUSED_MS, 5000):
        for number in range(50):
            plan.sealed((*ROUTE[:4], str(number), "meta"), b"edge", b"1", now_ms * 1000)
        for route in plan.due(now_ms):
            plan.rotated(route, now_ms)
            rotated += 1
    assert rotated == 3
