"""Whom a member asks while a voter is dead, slow, or knows less than the leader."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from meshfold.core.errors import GrantDenied, MeshfoldError, NoQuorum, NotLeader, TransportTimeout
from meshfold_mesh.protocol.control_log import LOG_SUBMIT, CommitResult, LogCommand
from meshfold_mesh.protocol.elections import GROUP_STEP_DOWN, GroupRow, StepDown
from meshfold_mesh.rpc import voter_client as asking
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.rpc.voter_client import VoterClient

WAIT_S = 60.0
PUT = LogCommand("PUT", "app/edge/key", bytes(8))
Answer = Callable[[], Awaitable[CommitResult]]


def three(*answers: Answer, step_down: Any = None) -> tuple[VoterClient, list[int]]:
    """A client of voters that answer so, and whom it has asked.

    `step_down(voter)` answers that call instead.
    """
    names = [SimpleNamespace(tag=bytes([at]), name=f"hub-{at}") for at in range(len(answers))]
    asked: list[int] = []

    async def ask(voter: Any, call: Any, request: Any, timeout_s: float, *, as_voter: bool) -> Any:
        asked.append(voter.tag[0])
        if call is GROUP_STEP_DOWN:
            return await step_down(voter.tag[0])
        return await answers[voter.tag[0]]()

    directory = SimpleNamespace(silent=lambda tag: False)
    voters = VoterClient(
        cast(Any, None),
        cast(Any, SimpleNamespace(voters=tuple(names), replicas=names)),
        cast(Any, directory),
        cast(Requester, SimpleNamespace(ask=ask, delay_s=0.0)),
        cast(Responder, None),
        cast(Any, SimpleNamespace(subscribed=True, ask=lambda: None)),
    )
    return voters, asked


async def dead() -> CommitResult:
    """Never answer."""
    await asyncio.Event().wait()
    raise AssertionError


async def leads() -> CommitResult:
    """Decide."""
    return CommitResult(7)


def refuses(error: MeshfoldError) -> Answer:
    """An answer."""

    async def refuse() -> CommitResult:
        raise error

    return refuse


FOLLOWS = refuses(NotLeader("not here", group="control", leader=None))


async def test_a_dead_voter_is_not_waited_for_and_the_leader_is_remembered() -> None:
    voters, asked = three(dead, FOLLOWS, leads)
    async with asyncio.timeout(WAIT_S):
        assert await voters.ask(LOG_SUBMIT, PUT, WAIT_S) == CommitResult(7)
        assert asked == [0, 1, 2]
        assert await voters.ask(LOG_SUBMIT, PUT, WAIT_S) == CommitResult(7)
    assert asked == [0, 1, 2, 2]


async def test_a_refusal_counts_only_when_the_leader_may_not_know_better() -> None:
    """A follower may not have heard of a grant yet."""
    released = asyncio.Event()

    async def slowly() -> CommitResult:
        await released.wait()
        return await leads()

    async def denies() -> CommitResult:
        asyncio.get_running_loop().call_soon(released.set)
        raise GrantDenied("no grant is known", principal="edge", action="OWN", route=">")

    voters, _ = three(slowly, denies, denies)
    async with asyncio.timeout(WAIT_S):
        assert await voters.ask(LOG_SUBMIT, PUT, WAIT_S) == CommitResult(7)
        voters, asked = three(denies, dead, dead)
        with pytest.raises(GrantDenied):
            await voters.ask(LOG_SUBMIT, PUT, WAIT_S)
    assert asked == [0]


async def test_voters_without_a_leader_are_asked_until_the_time_is_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(asking, "ASK_S_MAX", 0.0)
    voters, asked = three(FOLLOWS, FOLLOWS, FOLLOWS)
    with pytest.raises(NoQuorum, match="no majority of the voters hub-0, hub-1, hub-2"):
        await voters.ask(LOG_SUBMIT, PUT, WAIT_S)
    assert asked == [0, 1, 2]


async def test_one_follower_is_asked_while_it_says_that_the_slow_voter_leads() -> None:
    polled = asyncio.Semaphore(0)

    async def slowly() -> CommitResult:
        for _ in range(4):
            await polled.acquire()
        return await leads()

    async def follows() -> CommitResult:
        if asked[-1] == 1:
            polled.release()
        raise NotLeader("not here", group="control", leader="hub-0")

    voters, asked = three(slowly, follows, follows)
    assert await voters.ask(LOG_SUBMIT, PUT, WAIT_S) == CommitResult(7)
    assert asked.count(2) < asked.count(1) - 1


@pytest.mark.parametrize(
    "error", [TransportTimeout("no answer", timeout_s=1.0), NoQuorum("no majority", group="control")]
)
async def test_a_call_that_may_not_be_repeated_is_sent_once_and_to_the_leader(error: MeshfoldError) -> None:
    sent: list[int] = []

    async def step_down(voter: int) -> None:
        sent.append(voter)
        raise error

    voters, _ = three(dead, FOLLOWS, leads, step_down=step_down)
    with pytest.raises(type(error)):
        await voters.ask(GROUP_STEP_DOWN, StepDown("control"), WAIT_S)
    assert sent == [2]


async def test_a_call_that_may_not_be_repeated_is_sent_again_while_it_was_not_executed() -> None:
    row = GroupRow("control", "log", "hub-0", 1, 1, "control:1")
    errors = [TransportTimeout("not connected", no_responders=True), NotLeader("not any more")]

    async def step_down(voter: int) -> GroupRow:
        if errors:
            raise errors.pop()
        return row

    voters, _ = three(leads, leads, leads, step_down=step_down)
    assert await voters.ask(GROUP_STEP_DOWN, StepDown("control"), WAIT_S) == row
