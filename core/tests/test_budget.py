"""Budgets and the fair semaphore."""

import asyncio
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshfold_core.budget import Budget, BudgetPolicy, Limit
from meshfold_core.concurrency.fair_semaphore import FairSemaphore
from meshfold_core.errors import WouldBlock

SLOTS = Limit("slots", "slots", 40, total=100)


class Tenfold(BudgetPolicy):
    def amount_of(self, limit: Limit, party: str) -> int:
        return limit.amount * (10 if party == "large" else 1)


@given(st.lists(st.tuples(st.sampled_from("abcd"), st.integers(-50, 50))))
def test_a_party_leaves_as_much_free_as_it_takes(changes: list[tuple[str, int]]) -> None:
    budget = Budget(SLOTS)
    model = Counter[str]()
    for party, amount in changes:
        if amount <= 0:
            budget.release(party, released := min(-amount, model[party]))
            model[party] -= released
        else:
            fits = model[party] + amount <= min(40, 100 - model.total() - amount)
            assert budget.try_charge(party, amount) == fits
            model[party] += amount * fits
        assert budget.used(party) == model[party]
    assert budget.try_charge("newcomer")


def test_a_raised_budget_takes_nothing_from_the_others() -> None:
    budget = Budget(SLOTS, policy=Tenfold())
    budget.charge("large", 400)
    assert budget.limit_of("small") == 30
    with pytest.raises(WouldBlock, match="large has exceeded its budget of 400 slots"):
        budget.charge("large")


def test_a_rate_refills_for_each_party_and_a_debt_delays_only_its_party() -> None:
    now_ns = 0
    budget = Budget(Limit("work", "steps", 10, per_s=5), lambda: now_ns, Tenfold())
    budget.add("small", 20)
    budget.add("large", 150)
    assert [budget.delay_s(party) for party in ("small", "large", "other")] == [2, 1, 0]
    now_ns = 3 * 10**9
    assert [budget.try_charge("small", amount) for amount in (6, 5, 1)] == [False, True, False]


async def test_parties_take_turns_and_cancelled_waiters_hold_no_slot() -> None:
    slots = FairSemaphore(1)
    served: list[str] = []

    async def use(party: str) -> None:
        async with slots.slot(party):
            served.append(party)

    await slots.acquire("a")
    tasks = [asyncio.create_task(use(party)) for party in "xyaaaabbc"]
    await asyncio.sleep(0)
    tasks[0].cancel()
    slots.release("a")
    tasks[1].cancel()  # it has the slot, but has not resumed yet
    await asyncio.wait(tasks)
    assert "".join(served) == "abcabaa"


async def test_a_party_at_its_own_limit_does_not_block_the_others() -> None:
    slots = FairSemaphore(3, slots_per_party=1)
    await slots.acquire("a")
    second = asyncio.create_task(slots.acquire("a"))
    await asyncio.sleep(0)
    async with slots.slot("b"):
        pass
    await asyncio.sleep(0)
    assert not second.done()
    slots.release("a")
    await second
