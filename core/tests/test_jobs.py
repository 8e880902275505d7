"""Background tasks end even if a cancellation gets lost."""

import asyncio
from typing import Any

import pytest

from meshfold.core.errors import TransportClosed
from meshfold_core.concurrency import tasks
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import cancel_and_wait


async def test_a_job_that_lost_one_cancellation_is_cancelled_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "RECANCEL_S", 0.01)
    lost = 0

    async def stubborn() -> None:
        nonlocal lost
        while lost < 3:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                lost += 1
        await asyncio.Event().wait()

    async def failing() -> None:
        raise ValueError("of its own")

    running: list[asyncio.Task[Any]] = [asyncio.create_task(stubborn()), asyncio.create_task(failing())]
    await asyncio.sleep(0)
    async with asyncio.timeout(30):
        await cancel_and_wait(running)
    assert lost == 3
    assert all(job.done() for job in running)


async def test_no_job_is_no_wait() -> None:
    await cancel_and_wait([])


async def test_what_an_isolated_task_raises_is_one_line_if_it_was_expected(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def fail(error: Exception) -> None:
        raise error

    scope = Scope("node")
    with caplog.at_level("INFO", "meshfold"):
        errors = (TransportClosed("the server is gone"), ValueError("a fault of ours"))
        await asyncio.wait([scope.isolate("answering", fail(error)) for error in errors])
    assert [(record.levelname, record.exc_info is not None) for record in caplog.records] == [
        ("INFO", False),
        ("WARNING", False),
        ("ERROR", True),
    ]
    await scope.close()


async def test_a_caller_that_is_cancelled_leaves_no_job_behind() -> None:
    cleaning = asyncio.Event()

    async def stubborn() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cleaning.set()
            await asyncio.Event().wait()

    job = asyncio.create_task(stubborn())
    caller = asyncio.create_task(cancel_and_wait([job]))
    await cleaning.wait()
    caller.cancel()
    with pytest.raises(asyncio.CancelledError):
        await caller
    assert job.done()
