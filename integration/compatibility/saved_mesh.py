"""Saves the disks of a simulation in one archive, and starts meshes from it again."""

import asyncio
import io
import tarfile
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from meshfold.testing import SimulatedMesh
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_ops.deploy.offline_upgrade import BACKUP_SUFFIX, plan_upgrade, run_upgrade
from meshfold_testing.broker import BrokerStore
from meshfold_testing.broker.store import Record, Stream, StreamConfig
from meshfold_testing.programs import BrokerProgram
from meshfold_testing.runner import Run
from meshfold_testing.simulation import Simulation

ARCHIVE = "disks.tar.xz"
STREAMS = "streams.msgpack"
SITES = ("local", "office")
#: Simulated seconds from the beginning of the run that wrote the files until they are opened.
LATER_S = 3600


class SavedStream(msgspec.Struct):
    """What Meshfold has stored at a broker.

    How a NATS server lays it out in files is that server's concern.
    """

    config: StreamConfig
    last_seq: int
    records: list[Record]


def broker_of(mesh: SimulatedMesh) -> BrokerProgram:
    program = mesh._program("broker")
    assert isinstance(program, BrokerProgram)
    return program


def archive_of(*meshes: SimulatedMesh) -> bytes:
    """Return an archive with a folder for each mesh:
    the state directories of its nodes, its root key and its streams.
    """

    def anonymous(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = entry.gid = entry.mtime = 0
        entry.uname = entry.gname = ""
        return entry

    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w:xz") as archive:
        for mesh in meshes:
            streams = [
                SavedStream(stream.config, stream.last_seq, list(stream.records.values()))
                for stream in broker_of(mesh).store.streams.values()
            ]
            mesh.root_key.with_name(STREAMS).write_bytes(msgspec.msgpack.encode(streams))
            archive.add(mesh.root_key.parent, mesh.name, filter=anonymous)
    return data.getvalue()


def extract(path: Path, folder: Path) -> None:
    with tarfile.open(path) as archive:
        # Debian 12's Python has no extraction filters.
        archive.extraction_filter = getattr(tarfile, "tar_filter", None)
        archive.extractall(folder)


class SavedMesh(SimulatedMesh):
    """A mesh whose folders exist. Its broker runs after `resume`, and its nodes after `start`."""

    async def resume(self) -> None:
        self._first_voter = "hub"
        accounts = AuthorityFolder.open(self._home / "authority").accounts
        broker = self._programs["broker"] = BrokerProgram(
            self._add_machine("broker"), self.timeline, accounts
        )
        broker.store = _store_of(self.root_key.with_name(STREAMS))
        for context in sorted(self.root_key.parent.glob("*/context.json")):
            if not context.parent.name.endswith(BACKUP_SUFFIX):
                self._add_node(context.parent.name)
        self._add_node("link-1", self._home)
        await self._start([broker], settle_s=0)

    async def other_site(self, name: str) -> SavedMesh:
        """Resume the other mesh, and start the relay."""
        other = SavedMesh(self._simulation, name, self._sites)
        await other.resume()
        await self._relay([other])
        return other


def _store_of(path: Path) -> BrokerStore:
    store = BrokerStore()
    for saved in msgspec.msgpack.decode(path.read_bytes(), type=list[SavedStream]):
        stream = store.streams[saved.config.name] = Stream(saved.config)
        for record in saved.records:
            stream.append(record, None)
        stream.last_seq = saved.last_seq
    return store


class _SavedRun(Run):
    def __init__(self, seed: int) -> None:
        self.simulation = Simulation(seed)
        self.mesh = SavedMesh(self.simulation, SITES[0], [])


def reopen[T](release: Path, test: Callable[[SavedMesh], Awaitable[T]], *, seed: int = 1) -> T:
    """As `simulate`, with the disks of a release.

    The date is always the same, so nothing in them ever expires.

    :param seed: another one than that of the run that wrote them,
        or new keys and ids would equal the old ones
    """
    with _SavedRun(seed) as run:
        extract(release / ARCHIVE, run.simulation.folder)
        folders = [path.parent for path in run.simulation.folder.glob("*/hub/context.json")]
        run_upgrade(plan_upgrade(folders), lambda step: None)
        mesh = run.mesh
        assert isinstance(mesh, SavedMesh)

        async def later() -> T:
            await asyncio.sleep(LATER_S)
            await mesh.resume()
            return await test(mesh)

        return run.test(later)
