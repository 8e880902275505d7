"""A handler gets the values from before its start only on a route with `latest=True`."""

from __future__ import annotations

import asyncio
import time
from typing import Final

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

USERS: Final = mf.route("shop/users/new", int)
HOUR_NS: Final = 3600 * 10**9


@pytest.mark.parametrize("address", ["shop/users/new", "{shop}/users/new"])
async def test_a_restarted_handler_gets_each_event_once_whatever_its_timestamp(
    simulated_mesh: SimulatedMesh, address: str
) -> None:
    mesh = simulated_mesh
    mailed: list[int] = []

    async def mailer_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.on(mf.route(address, int))(lambda user: mailed.append(user))

    shop, _ = await mesh.start("shop", mailer_app)
    for user in range(3):
        await shop.publish(USERS, user, key=str(user), time=time.time_ns() + (1 - user) * HOUR_NS)
        await mesh.advance("5s")
        assert mailed == list(range(user + 1))
        await mesh.stop("mailer")
        await mesh.restart("mailer")


async def test_a_handler_gets_what_was_sent_while_it_subscribed_and_observers_get_old_values(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    handled: list[int] = []
    observed: list[int] = []
    shop, mailer = await mesh.start("shop", "mailer")
    await shop.publish(USERS, 1, key="1")
    await mesh.advance("2s")
    mailer.graph.observe(USERS, lambda event: observed.append(event.value))
    with mesh.delay("mailer", "100ms"):
        mailer.on(USERS, name="first")(lambda user: handled.append(user))
        await shop.publish(USERS, 2, key="2")
        await mesh.until(lambda: observed == [1, 2])
    mailer.on(USERS, name="second")(lambda user: handled.append(user))
    await mesh.advance("2s")
    assert handled == [2]
