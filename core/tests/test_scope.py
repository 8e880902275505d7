"""`Scope` and the tasks of one call: who gets an error, and in which order things end."""

import asyncio
import contextlib
import errno
import itertools
import logging
from collections.abc import Callable
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshfold.core.errors import NoQuorum, StoreUnavailable, WiringError
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Backoff, all_of, first_of, uninterrupted, wait_for_event

AT_ONCE = Backoff(0.0, 0.0)


class Watcher:
    """Keeps the problems and the failures of a scope."""

    def __init__(self) -> None:
        self.problems: dict[str, str] = {}
        self.failures: list[tuple[str, BaseException]] = []
        self.scope = Scope("node", self, on_failure=self.failed)

    def report(self, subject: str, text: str) -> None:
        self.problems[subject] = text

    def clear(self, subject: str, *, stopped: bool = False) -> None:
        del self.problems[subject]

    def failed(self, name: str, error: BaseException) -> None:
        self.failures.append((name, error))


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(0)


async def forever() -> None:
    await asyncio.Event().wait()


def throw(error: Exception) -> None:
    raise error


async def raising(error: Exception) -> None:
    raise error


async def test_a_failure_is_logged_and_goes_to_the_nearest_supervisor(
    caplog: pytest.LogCaptureFixture,
) -> None:
    node = Watcher()
    bridge = Watcher()
    error = KeyError("lost")
    async with node.scope:
        inner = node.scope.child("bridge", on_failure=bridge.failed).child("credit")
        assert inner.spawn("sending", raising(error)).get_name() == "node/bridge/credit: sending"
        await until(lambda: bridge.failures)
    assert bridge.failures == [("sending", error)]
    assert not node.failures
    (record,) = caplog.records
    assert record.getMessage() == "node/bridge/credit: sending has failed: KeyError: 'lost'"
    assert record.exc_info and record.exc_info[1] is error


async def test_without_a_supervisor_close_raises_the_failure() -> None:
    scope = Scope("alone")
    await asyncio.wait([scope.child("part").spawn("task", raising(KeyError()))])
    with pytest.raises(KeyError):
        await scope.close()
    await scope.close()


async def test_a_task_that_waited_for_something_cancelled_has_failed_and_a_cancelled_one_has_not() -> None:
    async def wait() -> None:
        await answer

    node = Watcher()
    answer = node.scope.loop.create_future()
    answer.cancel()
    node.scope.spawn("cancelled", forever()).cancel()
    await asyncio.wait([node.scope.spawn("waiting", wait())])
    await node.scope.close()
    assert [name for name, _ in node.failures] == ["waiting"]


async def test_an_error_of_a_callback_is_a_failure_and_a_closed_scope_calls_none() -> None:
    node = Watcher()
    scope = node.scope
    callback = partial(throw, KeyError())
    scope.call_soon(callback)
    scope.call_later(0, callback)
    scope.call_at(0, callback)
    await asyncio.to_thread(scope.call_soon_threadsafe, callback)
    await until(lambda: len(node.failures) == 4)
    await scope.close()
    scope.call_soon(callback)
    await asyncio.sleep(0)
    assert [name for name, _ in node.failures] == ["throw"] * 4


@pytest.mark.parametrize("verb", ["every", "retrying", "when"])
async def test_an_expected_error_is_a_problem_until_the_next_success(verb: str) -> None:
    def write() -> None:
        if full:
            raise OSError(errno.ENOSPC, "No space left on device")

    full = True
    due = asyncio.Event()
    due.set()
    node = Watcher()
    async with node.scope as scope:
        if verb == "every":
            scope.every("saving", 0, write, problem="not saved")
        elif verb == "retrying":
            scope.retrying("saving", write, AT_ONCE, problem="not saved")
        else:
            scope.when("saving", due, write, backoff=AT_ONCE, problem="not saved")
        await until(lambda: node.problems)
        assert node.problems == {"node: saving": "not saved: No space left on device"}
        full = False
        await until(lambda: not node.problems)
    assert not node.failures


async def test_a_quiet_error_neither_is_a_problem_nor_clears_one_and_closing_clears_all() -> None:
    node = Watcher()
    attempt = partial(node.scope.attempt, "pruning", quiet=(NoQuorum,))
    election = NoQuorum("election")
    assert await attempt(partial(throw, election)) is election
    assert not node.problems
    await attempt(partial(throw, StoreUnavailable("full")))
    await attempt(partial(throw, election))
    assert list(node.problems.values()) == ["pruning: full"]
    await node.scope.close()
    assert not node.problems


async def test_an_unexpected_error_ends_repeated_work() -> None:
    node = Watcher()
    await asyncio.wait([node.scope.every("counting", 0, partial(throw, KeyError()))])
    assert [name for name, _ in node.failures] == ["counting"]
    assert not list(node.scope.tasks())


async def test_an_isolated_task_fails_nothing_and_cannot_fill_the_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    node = Watcher()
    await asyncio.wait([node.scope.isolate("answering", raising(KeyError("field"))) for _ in range(3)])
    assert list(node.problems.values()) == ["answering has failed: KeyError: 'field'"]
    await node.scope.isolate("answering", asyncio.sleep(0))
    await until(lambda: not node.problems)
    assert len(caplog.records) == 1
    assert not node.failures


async def test_a_task_that_ignores_a_cancellation_is_cancelled_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async def stubborn() -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await forever()
        await forever()

    monkeypatch.setattr("meshfold_core.concurrency.tasks.RECANCEL_S", 0.01)
    async with Scope("node") as scope:
        task = scope.spawn("stubborn", stubborn())
    assert task.cancelled()


async def test_nothing_begins_in_a_closed_scope() -> None:
    scope = Scope("node")
    await scope.close()
    task = scope.child("late").spawn("late", raising(KeyError()))
    await asyncio.wait([task])
    assert task.cancelled()
    with pytest.raises(WiringError):
        scope.defer(print)


async def test_a_task_can_close_its_own_scope(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshfold_core.concurrency.tasks.RECANCEL_S", 0.01)
    scope = Scope("node")
    scope.spawn("closing", scope.close())
    await until(lambda: scope.closed)


Plan = list["str | Plan"]
PLANS = st.recursive(
    st.lists(st.sampled_from(["task", "cleanup", "slow cleanup", "failing cleanup"]), max_size=4),
    lambda plans: st.lists(plans | st.sampled_from(["task", "slow cleanup"]), max_size=4),
    max_leaves=8,
)


class Tree:
    """Fills a scope by a plan, in which a list is a child.

    Tasks and cleanups are numbered in the order of their start.
    """

    def __init__(self) -> None:
        self.kinds: list[str] = []
        self.ended: list[int] = []

    def fill(self, scope: Scope, plan: Plan) -> None:
        for item in plan:
            if isinstance(item, list):
                self.fill(scope.child("child"), item)
                continue
            number = len(self.kinds)
            self.kinds.append(item)
            if item == "task":
                scope.spawn("task", self._task(number))
            else:
                scope.defer(partial(self._cleanup, number))

    async def _task(self, number: int) -> None:
        try:
            await forever()
        finally:
            self.ended.append(number)

    async def _cleanup(self, number: int) -> None:
        for _ in range(3 if self.kinds[number] == "slow cleanup" else 0):
            await asyncio.sleep(0)
        self.ended.append(number)
        if self.kinds[number] == "failing cleanup":
            raise KeyError(number)


@pytest.mark.slow
@settings(deadline=None, max_examples=60)
@given(PLANS, st.none() | st.integers(1, 20))
def test_everything_ends_once_and_in_reverse_order_whatever_fails_or_is_cancelled(
    plan: Plan, cancel_after: int | None
) -> None:
    async def run() -> None:
        scope = Scope("node")
        tree.fill(scope, plan)
        closer = asyncio.create_task(scope.close())
        if cancel_after is not None:
            for _ in range(cancel_after):
                await asyncio.sleep(0)
            closer.cancel()
        await asyncio.wait([closer])
        assert scope.closed
        assert asyncio.all_tasks() == {asyncio.current_task()}
        failing = [number for number, kind in enumerate(tree.kinds) if kind == "failing cleanup"]
        assert len(logged) == len(failing)
        if not closer.cancelled():
            assert repr(closer.exception()) == repr(KeyError(failing[-1]) if failing else None)

    tree = Tree()
    logged: list[logging.LogRecord] = []
    logger = logging.getLogger("meshfold")
    logger.addFilter(logged.append)  # type: ignore[arg-type]  # None drops the record
    try:
        asyncio.run(run())
    finally:
        logger.removeFilter(logged.append)  # type: ignore[arg-type]  # as above
    assert sorted(tree.ended) == list(range(len(tree.kinds)))
    for earlier, later in itertools.combinations(tree.ended, 2):
        assert earlier > later or tree.kinds[earlier] == tree.kinds[later] == "task"


def test_pauses_double_up_to_the_longest_and_jitter_shortens_them_by_up_to_half() -> None:
    runs = [list(itertools.islice(Backoff(1, 5).delays(), 5)) for _ in range(200)]
    for longest_s, pauses_s in zip([1, 2, 4, 5, 5], zip(*runs, strict=True), strict=True):
        assert 0.5 * longest_s <= min(pauses_s) < 0.6 * longest_s
        assert 0.9 * longest_s < max(pauses_s) <= longest_s


async def test_waiting_for_an_event_says_whether_it_was_set() -> None:
    event = asyncio.Event()
    assert not await wait_for_event(event, 0)
    event.set()
    assert await wait_for_event(event, None)


async def test_all_of_waits_for_the_others_before_it_raises() -> None:
    async def slow() -> None:
        await asyncio.sleep(0)
        finished.set()

    finished = asyncio.Event()
    with pytest.raises(KeyError):
        await all_of([raising(KeyError()), slow()])
    assert finished.is_set()
    assert await all_of(asyncio.sleep(0, number) for number in range(3)) == [0, 1, 2]


async def test_first_of_logs_the_error_that_it_cannot_raise(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(KeyError):
        await first_of(raising(KeyError()), raising(IndexError()), forever())
    assert [record.exc_info and record.exc_info[0] for record in caplog.records] == [IndexError]


async def test_uninterrupted_work_ends_before_its_caller_is_cancelled() -> None:
    async def write() -> None:
        began.set()
        await disk.wait()
        written.set()

    began = asyncio.Event()
    disk = asyncio.Event()
    written = asyncio.Event()
    caller = asyncio.create_task(uninterrupted(write()))
    await began.wait()
    caller.cancel()
    asyncio.get_running_loop().call_soon(disk.set)
    await asyncio.wait([caller])
    assert caller.cancelled()
    assert written.is_set()


async def test_a_problem_that_a_cancelled_task_clears_is_not_logged_as_resolved(
    caplog: pytest.LogCaptureFixture,
) -> None:
    reported = asyncio.Event()

    async def work() -> None:
        scope.report("state", "it does not fit")
        reported.set()
        try:
            await asyncio.Event().wait()
        finally:
            scope.clear("state")

    scope = Scope("node")
    scope.spawn("work", work())
    await reported.wait()
    await scope.close()
    assert "only because its component has stopped: it does not fit" in caplog.messages[-1]
