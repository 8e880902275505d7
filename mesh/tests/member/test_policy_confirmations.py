"""An unchanged policy is only confirmed, and a hostile broker gains nothing by that."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh, simulate
from meshfold_security import CLOCK_MS_MAX
from meshfold_testing.broker.client import ClientConnection

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize("voters", [["a"], ["a", "b", "c"]], ids=["one", "three"]),
]


class HostileBroker:
    """Withholds messages from the node `edge`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.withholds: Callable[[bytes, bytes], bool] = lambda subject, data: False
        self.withheld: list[Callable[[], bool]] = []
        deliver = ClientConnection._deliver

        def intercept(connection: Any, sid: bytes, packet: Any) -> bool:
            if "edge" in connection._options.name and self.withholds(packet.subject, packet.data):
                self.withheld.append(partial(deliver, connection, sid, packet))
                return True
            return deliver(connection, sid, packet)

        monkeypatch.setattr(ClientConnection, "_deliver", intercept)


@pytest.mark.soak_variants
def test_a_node_that_has_missed_a_change_is_not_confirmed_and_fetches_it(
    monkeypatch: pytest.MonkeyPatch, voters: list[str]
) -> None:
    broker = HostileBroker(monkeypatch)

    async def scenario(mesh: SimulatedMesh) -> None:
        mesh.allow_failures()
        policy = parts_of(await mesh.start("edge")).trust.policy
        await mesh.advance(45)
        before = policy.record
        # Heartbeats and confirmations pass, and neither records nor responses do.
        broker.withholds = lambda subject, data: (
            b".h." not in subject and (b".p." not in subject or len(data) > 200)
        )
        await mesh.command("voter grace 2h")
        confirmations = policy.confirmations
        await mesh.advance(60)
        assert (policy.record, policy.confirmations) == (before, confirmations)
        broker.withholds = lambda subject, data: False
        await mesh.until(lambda: policy.record.grace_ms == 7_200_000, 20)

    simulate(scenario, voters=voters)


@pytest.mark.soak_variants
def test_confirmations_can_neither_be_replayed_nor_be_saved_for_later(
    monkeypatch: pytest.MonkeyPatch, voters: list[str]
) -> None:
    broker = HostileBroker(monkeypatch)

    async def scenario(mesh: SimulatedMesh) -> None:
        mesh.allow_failures()
        policy = parts_of(await mesh.start("edge")).trust.policy

        async def withhold(seconds: float) -> list[Callable[[], bool]]:
            broker.withheld.clear()
            await mesh.advance(seconds)
            return list(broker.withheld)

        async def confirm(messages: list[Callable[[], bool]]) -> bool:
            before = policy.confirmations
            for deliver in messages:
                deliver()
            await mesh.advance(4)
            return policy.confirmations > before

        await mesh.advance(45)
        broker.withholds = lambda subject, data: True
        first = await withhold(5)
        second = await withhold(10)
        assert await confirm(first)
        assert not await confirm(first)
        await mesh.advance(CLOCK_MS_MAX / 1000)
        assert not await confirm(second)
        broker.withholds = lambda subject, data: False

    simulate(scenario, voters=voters)
