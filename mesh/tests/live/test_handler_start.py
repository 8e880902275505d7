"""A handler gets the values from before its start only on a route with `latest=True`."""

from typing import Final

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

USERS: Final = mf.route("shop/users/new", int)


async def test_a_handler_gets_what_was_sent_while_it_subscribed_and_observers_get_old_values(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    handled: list[int] = []
    observed: list[int] = []
    shop, mailer = await mesh.start("shop", "mailer")
    await shop.publish(USERS, 1, key="1")
    await mesh.advance("2s")
    mailer.bridge.graph.observe(USERS, lambda event: observed.append(event.value))
    with mesh.delay("mailer", "100ms"):
        mailer.on(USERS, name="first")(lambda user: handled.append(user))
        await shop.publish(USERS, 2, key="2")
        await mesh.until(lambda: observed == [1, 2])
    mailer.on(USERS, name="second")(lambda user: handled.append(user))
    await mesh.advance("2s")
    assert handled == [2]
