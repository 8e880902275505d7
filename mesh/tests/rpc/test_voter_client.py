"""Whom a member asks while a voter is dead, slow, or knows less than the leader."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
from meshfold.core.errors import GrantDenied, MeshfoldError, NoQuorum, NotLeader
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.rpc import voter_client as asking
from meshfold.mesh.rpc.requester import Requester
from meshfold.mesh.rpc.responder import Responder
from meshfold.mesh.rpc.voter_client import VoterClient

WAIT_S = 60.0
Answer = Callable[[], Awaitable[dict[str, Any]]]


def three(*answers: Answer) -> tuple[VoterClient, list[int]]:
    """VoterClient that answer so, and whom was asked."""
    names = [SimpleNamespace(tag=bytes([at]), name=f"hub-{at}") for at in range(len(answers))]
    asked: list[int] = []

    async def ask(
        voter: Any, command: str, args: dict[str, Any], timeout_s: float, *, as_voter: bool
    ) -> dict[str, Any]:
        asked.append(voter.tag[0])
        return dict(await answers[voter.tag[0]]())

    directory = SimpleNamespace(silent=lambda tag: False)
    voters = VoterClient(
        cast(
            Runtime,
            SimpleNamespace(
                voters=tuple(names), directory=directory, known_voters=SimpleNamespace(replicas=names)
            ),
        ),
        cast(Requester, SimpleNamespace(ask=ask)),
        cast(Responder, None),
        cast(Any, SimpleNamespace(subscribed=True, ask=lambda: None)),
    )
    return voters, asked


async def dead() -> dict[str, Any]:
    """Never answer."""
    await asyncio.Event().wait()
    raise AssertionError


async def leads() -> dict[str, Any]:
    """Decide."""
    return {"index": 7}


def refuses(error: MeshfoldError) -> Answer:
    """An answer."""

    async def refuse() -> dict[str, Any]:
        raise error

    return refuse


FOLLOWS = refuses(NotLeader("not here", group="control", leader=None))


async def test_a_dead_voter_is_not_waited_for_and_the_leader_is_remembered() -> None:
    voters, asked = three(dead, FOLLOWS, leads)
    async with asyncio.timeout(WAIT_S):
        assert await voters.ask("log_submit", {}, WAIT_S) == {"index": 7}
        assert asked == [0, 1, 2]
        assert await voters.ask("log_submit", {}, WAIT_S) == {"index": 7}
    assert asked == [0, 1, 2, 2]


async def test_a_refusal_counts_only_when_the_leader_may_not_know_better() -> None:
    """A follower may not have heard of a grant yet."""
    released = asyncio.Event()

    async def slowly() -> dict[str, Any]:
        await released.wait()
        return await leads()

    async def denies() -> dict[str, Any]:
        asyncio.get_running_loop().call_soon(released.set)
        raise GrantDenied("no grant is known", principal="edge", action="OWN", route=">")

    voters, _ = three(slowly, denies, denies)
    async with asyncio.timeout(WAIT_S):
        assert await voters.ask("log_submit", {}, WAIT_S) == {"index": 7}
        voters, asked = three(denies, dead, dead)
        with pytest.raises(GrantDenied):
            await voters.ask("log_submit", {}, WAIT_S)
    assert asked == [0]


async def test_voters_without_a_leader_are_asked_until_the_time_is_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(asking, "ASK_S_MAX", 0.0)
    voters, asked = three(FOLLOWS, FOLLOWS, FOLLOWS)
    with pytest.raises(NoQuorum, match="no majority of the voters hub-0, hub-1, hub-2"):
        await voters.ask("log_submit", {}, WAIT_S)
    assert asked == [0, 1, 2]


async def test_one_follower_is_asked_while_it_says_that_the_slow_voter_leads() -> None:
    polled = asyncio.Semaphore(0)

    async def slowly() -> dict[str, Any]:
        for _ in range(4):
            await polled.acquire()
        return await leads()

    async def follows() -> dict[str, Any]:
        if asked[-1] == 1:
            polled.release()
        raise NotLeader("not here", group="control", leader="hub-0")

    voters, asked = three(slowly, follows, follows)
    assert await voters.ask("log_submit", {}, WAIT_S) == {"index": 7}
    assert asked.count(2) < asked.count(1) - 1
