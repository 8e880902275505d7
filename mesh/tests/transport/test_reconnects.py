"""Every loop that reconnects is fast at first, and then backs off to a few seconds, with jitter."""

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final

import pytest

import meshfold as mf
from meshfold.connectors import Readings, Setup
from meshfold.testing import SimulatedMesh
from meshfold_testing.machine.event_loop import EventLoop
from meshfold_testing.machine.network import Network

LEVEL: Final = mf.route("device/tank/level", float, retention="1d")
OUTAGE_S: Final = 60
#: The longest backoff, and the time of one attempt.
PAUSE_S_MAX: Final = 5.2

#: the simulated times of the attempts to connect, by machine
Dials = dict[str, list[float]]


@pytest.fixture
def dials(simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch) -> Dials:
    times_s: Dials = defaultdict(list)
    connect = Network.connect

    async def recorded(network: Network, loop: EventLoop, *arguments: Any) -> Any:
        times_s[loop.process.machine.name].append(simulated_mesh.elapsed_s)
        return await connect(network, loop, *arguments)

    monkeypatch.setattr(Network, "connect", recorded)
    return times_s


def assert_backs_off(times_s: list[float], began_s: float) -> None:
    since_s = [at_s - began_s for at_s in times_s if began_s <= at_s <= began_s + OUTAGE_S]
    assert sum(at_s < since_s[0] + 2 for at_s in since_s) >= 4, "it is slow at first"
    assert sum(15 <= at_s < 25 for at_s in since_s) <= 10, "it dials more than once a second"
    pauses_s = [later - earlier for earlier, later in pairwise([*since_s, OUTAGE_S])]
    assert max(pauses_s) <= PAUSE_S_MAX, "it returns late"
    longest_s = sorted(pauses_s)[-8:]
    assert longest_s[0] > 2, "it has not backed off"
    assert longest_s[-1] - longest_s[0] > 0.1, "it has no jitter"


@pytest.mark.parametrize("starts_offline", [False, True], ids=["running", "starting"])
async def test_an_offline_node_dials_rarely_and_returns_soon(
    simulated_mesh: SimulatedMesh, dials: Dials, starts_offline: bool
) -> None:
    mesh = simulated_mesh
    device = await mesh.start("device")
    began_s = mesh.elapsed_s
    if starts_offline:
        await mesh.stop("device")
        began_s = mesh.elapsed_s
    mesh.kill("broker")
    if starts_offline:
        device = await mesh.restart("device")
    await mesh.advance(OUTAGE_S)
    assert_backs_off(dials["device"], began_s)
    await mesh.restart("broker")
    await device.publish(LEVEL, 1.0, until="broker", timeout="20s")


@pytest.mark.slow
async def test_a_link_dials_its_relay_rarely(simulated_mesh: SimulatedMesh, dials: Dials) -> None:
    mesh = simulated_mesh
    await mesh.link(await mesh.add_site("ship"))
    await mesh.advance(15)
    dials.clear()
    began_s = mesh.elapsed_s
    mesh.kill("relay")
    await mesh.advance(OUTAGE_S)
    assert len(dials) == 2
    for times_s in dials.values():
        assert_backs_off(times_s, began_s)


class OfflinePeer:
    """A source or a sink that cannot connect."""

    replays = True

    def __init__(self, mesh: SimulatedMesh) -> None:
        self._mesh = mesh
        self.dials_s: list[float] = []

    async def open(self, setup: Setup) -> None:
        self.dials_s.append(self._mesh.elapsed_s)
        raise ConnectionRefusedError

    async def read(self) -> Readings:
        raise AssertionError("it is not open")

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        raise AssertionError("it is not open")

    async def ack(self) -> None: ...

    async def close(self) -> None: ...


@pytest.mark.slow
async def test_sources_and_sinks_dial_an_offline_peer_rarely(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("ConnectionRefusedError")
    device = await mesh.start("device")
    source = OfflinePeer(mesh)
    sink = OfflinePeer(mesh)
    began_s = mesh.elapsed_s
    device.source("meter", source, into=LEVEL)
    device.sink("archive", sink, of=LEVEL)
    await mesh.advance(OUTAGE_S)
    assert_backs_off(source.dials_s, began_s)
    assert_backs_off(sink.dials_s, began_s)
