"""Save the files and messages of this version: python -m integration.compatibility.write [--replace]

Run it once for each release. `--replace` is for a version that is not released yet.
"""

import asyncio
import lzma
import shutil
import sys
import tempfile
from pathlib import Path

import meshfold as mf
from integration.compatibility import plant
from integration.compatibility.plant import Panel, Weight, weights_of
from integration.compatibility.recording import BODIES, PACKETS, Sent, Wire, recorded_bodies, save
from integration.compatibility.saved_mesh import ARCHIVE, SavedMesh, archive_of, reopen
from meshfold.core.stores import EventLog, Keyspace
from meshfold.testing import SimulatedMesh, simulate
from meshfold_core.record_codec import NEWEST_LEVEL
from tools.formats import LEVEL_FILE

HERE = Path(__file__).parent
VOTERS = ("a", "b", "c")
#: They change nothing. They are run for their requests and answers.
COMMANDS = (
    "status",
    "status --checks",
    "rules export",
    "status --expiry",
    "node ls",
    "voter ls",
    "grant ls",
    "route ls",
    "route latest sensor/scale/limits",
    "status --flow",
    "store usage",
    "consumer ls",
    "consumer show show",
    "consumer show totals",
    "consumer show labels",
    "link ls",
    "link show office",
    "link verify",
)


async def weigh(mesh: SimulatedMesh, sensor: mf.Node, *grams: int) -> None:
    for weight in weights_of(*grams):
        await sensor.publish(plant.weights, weight)
    await mesh.advance("15s")


async def write_local_stores(folder: Path, panel: mf.Node) -> None:
    history = await panel.history(plant.weights)
    history.save(folder / "weights.arrow")
    graph = mf.Graph()
    with EventLog(folder / "event-log", plant.weights) as log, Keyspace(folder / "keyspace") as keyspace:
        log.append(graph.publish(plant.weights, Weight(8, "nut")))
        keyspace.put("tare", b"12")


async def live_and_crash(mesh: SimulatedMesh) -> bytes:
    """Leave the weights 1 to 3 everywhere, 4 and 5 also in the link's journal,
    and 6 and 7 only in the sensor's outbox.
    """
    office = await mesh.add_site("office")
    for site in (mesh, office):
        # It is the broker's, and has a path.
        (site.folder("hub") / "nats-server.conf").unlink()
    await office.start("clerk")
    await mesh.link(office, routes=["sensor/scale/weights"])
    sensor, worker, panel = await mesh.start(
        plant.sensor_app, plant.worker_app, ("panel", Panel(plant.REJECTED))
    )
    await mesh.start("display")
    await mesh.stop("display")
    await sensor.publish(plant.limits, 9.5, key="bolt")
    await weigh(mesh, sensor, 1, 2, 3)
    # What is stored from here on has other keys.
    await mesh.command("key rotate sensor/scale/weights")
    for label in ("printed", "waits"):
        await sensor.publish(plant.jobs, label)
    job = await anext(worker.queue("labels", plant.jobs).consumer(prefetch=1))
    await job.ack()
    await panel.call(plant.tare, 5)
    for line in COMMANDS:
        result = await mesh.command(line, check=False)
        assert result.out, f"{line}: {result.err}"
    mesh.disconnect("relay")
    await weigh(mesh, sensor, 4, 5)
    folder = mesh.root_key.parent
    await write_local_stores(folder, panel)
    await mesh.command(f"voter backup {folder / 'hub.backup'} --state-dir {mesh.folder('hub')}")
    mesh.disconnect(sensor)
    await weigh(mesh, sensor, 6, 7)
    for name in ("sensor", "worker", "panel", "link-1", "hub"):
        mesh.kill(name)
    for name in ("clerk", "link-1", "hub"):
        await office.stop(name)
    return archive_of(mesh, office)


async def start_a_listener(mesh: SavedMesh) -> list[Weight]:
    """Start the voter and the display. Return a list that gets the live weights.

    The panel would not do: after its crash, it takes live frames only when their sender has answered it.
    """
    received: list[Weight] = []

    async def listen(node: mf.Node, stop: asyncio.Event) -> None:
        node.on(plant.live, name="live")(received.append)

    await mesh.start("hub")
    await mesh.start(("display", listen))
    return received


async def record_the_sensor(mesh: SavedMesh) -> list[Sent]:
    wire = Wire(mesh)
    with wire.tapped():
        received = await start_a_listener(mesh)
        # A later release may take longer to start.
        await mesh.advance("20s")
        sensor = await mesh.start(plant.sensor_app)
        await sensor.bridge.share(plant.live).ready()
        await mesh.advance("3s")
        await sensor.publish(plant.live, Weight(30))
        await sensor.publish(plant.live, Weight(40, "long " * 400))
        await sensor.publish(plant.weights, Weight(8))
        await mesh.advance("3s")
    assert len(received) == 2
    return wire.sent["sensor"]


async def change_the_leader(mesh: SimulatedMesh) -> None:
    for voter in VOTERS:
        await mesh.restart(voter)
        await mesh.advance("5s")


def check_anonymous(data: bytes) -> None:
    for place in (HERE.parents[1], sys.prefix, sys.base_prefix, tempfile.gettempdir()):
        at = data.find(f"{place}/".encode())
        assert at < 0, f"a path of this machine would be saved: {data[max(0, at - 100) : at + 100]!r}"


def write(release: Path) -> None:
    """Fill a folder with the files of this version."""
    with recorded_bodies() as bodies:
        archive = simulate(live_and_crash, rules=plant.RULES)
        (release / ARCHIVE).write_bytes(archive)
        save(release / PACKETS, reopen(release, record_the_sensor, seed=100))
        simulate(change_the_leader, voters=VOTERS)
    check_anonymous(lzma.decompress(archive))
    for group in bodies.values():
        check_anonymous(b"".join(group))
    save(release / BODIES, bodies)
    (release / LEVEL_FILE).write_text(f"{NEWEST_LEVEL}\n")


def main(arguments: list[str]) -> None:
    release = HERE / mf.__version__
    if release.exists() and arguments != ["--replace"]:
        sys.exit(f"{release} exists. Pass --replace only if this version is not released yet")
    with tempfile.TemporaryDirectory() as fresh:
        write(Path(fresh))
        release.mkdir(exist_ok=True)
        for path in sorted(Path(fresh).iterdir()):
            shutil.copyfile(path, release / path.name)
            sys.stdout.write(f"{release.name}/{path.name}: {path.stat().st_size:,} bytes\n")


if __name__ == "__main__":
    main(sys.argv[1:])
