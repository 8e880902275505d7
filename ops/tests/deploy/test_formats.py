"""Every format on disk has a version. Another one is refused, and left as it is."""

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

import pytest
from msgspec import msgpack

from mesh.tests.support.separate_folders import LOCK
from meshfold.actors import Actor, In, Network, Out, Tick
from meshfold.consensus import Fence, Token
from meshfold.core import Graph, History, Schema, route
from meshfold.core.errors import StoreDamaged, UnsupportedFormat
from meshfold.core.stores import EventLog, Keyspace
from meshfold.mesh import Node
from meshfold.ops.packs import Packs, build_pack
from meshfold.testing import SimulatedMesh
from meshfold_connectors.gateway.saved_version import SavedVersion
from meshfold_core.formats import VERSION_FILE, Format
from meshfold_core.operators.checkpoint import restore_checkpoint, save_checkpoint
from meshfold_core.stores.keyspace import VERSION_KEY
from meshfold_core.writes.write_store import WriteStore
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.member.enrolment.backup_file import create_backup, open_backup
from meshfold_mesh.member.enrolment.init_mesh import init_mesh
from meshfold_mesh.sites.rules import LinkRules
from meshfold_mesh.sites.state.folder import LinkFolder, LinkSettings
from meshfold_mesh.sites.state.journal import open_journal
from meshfold_ops.cli.app import command_tree
from meshfold_security.tunnel import Card
from ops.tests.support.packing import network_source

pytestmark = pytest.mark.slow

COUNTS = route("hub", "line", "counts", schema=Schema.int())
#: Writes something into a folder, and returns the ways to open it.
Writer = Callable[[Path], list[Callable[[], object]]]


def command(*words: object) -> Callable[[], object]:
    return lambda: command_tree()(list(map(str, words)), standalone_mode=False)


def new_mesh(folder: Path) -> list[Callable[[], object]]:
    made = init_mesh(folder, LOCK, mesh="plant", voters=["hub"], url="nats://127.0.0.1:4222")
    (folder / "voter").mkdir()
    return [
        lambda: Node.open("hub", context=made.context.path),
        lambda: init_mesh(folder, LOCK, mesh="plant", voters=["hub"], url=made.context.url, if_missing=True),
        command("node", "invite", "edge", "--context", made.context.path),
        command("voter", "backup", folder / "copy", "--state-dir", folder),
    ]


def backup(folder: Path) -> list[Callable[[], object]]:
    new_mesh(folder)
    raw = create_backup(folder, 0)
    return [lambda: open_backup(raw, LOCK, "file")]


def link_folder(folder: Path) -> list[Callable[[], object]]:
    made = LinkFolder(folder, "bergen")
    card = Card(bytes(32), bytes(16), bytes(32), bytes(32), bytes(32))
    with made.running():
        made.prepare(LinkSettings("bergen", "bergen", LinkRules(), card, card))
    return [lambda: LinkFolder(folder, "bergen"), lambda: LinkFolder.all(folder)]


def link_journal(folder: Path) -> list[Callable[[], object]]:
    def use() -> None:
        with open_journal(folder / "journal.db"):
            pass

    use()
    return [use]


def local_store(folder: Path) -> list[Callable[[], object]]:
    async def use() -> None:
        store = LocalStore(folder / "durable.db")
        try:
            await store.write([Row("route", 1, 0, 1, b"frames")], {"position": b"7"})
        finally:
            await store.close()

    asyncio.run(use())
    return [lambda: asyncio.run(use())]


def history(folder: Path) -> list[Callable[[], object]]:
    History(COUNTS, []).save(folder / "counts.arrow")
    return [lambda: History.load(folder / "counts.arrow", COUNTS)]


def event_log(folder: Path) -> list[Callable[[], object]]:
    graph = Graph()
    with EventLog(folder, COUNTS) as log:
        graph.observe(COUNTS, log.append)
        graph.publish(COUNTS, 1)
    (segment,) = folder.glob("*.log")
    segment.write_bytes(segment.read_bytes().replace(b"MFLOG001", b"MFLOG%03d" % Format.EVENT_LOG.version))
    return [lambda: EventLog(folder, COUNTS), lambda: EventLog(folder, COUNTS, mode="read")]


def fence(folder: Path) -> list[Callable[[], object]]:
    Fence(folder / "fence").admit(Token("line", 1))
    return [lambda: Fence(folder / "fence").admit(Token("line", 2))]


def gateway_file(folder: Path) -> list[Callable[[], object]]:
    saved = SavedVersion(folder, Path("gateway.toml"))
    saved.save(b"first", {Path("tags.csv"): b"key"})
    return [saved.load, lambda: saved.save(b"second", {})]


def packs_folder(folder: Path) -> list[Callable[[], object]]:
    Packs(folder / "packs").load(build_pack(network_source(folder / "source"), folder), unsigned=True)
    return [lambda: Packs(folder / "packs")]


def in_keyspace(write: Callable[[Keyspace], object], read: Callable[[Keyspace], object]) -> Writer:
    def writer(folder: Path) -> list[Callable[[], object]]:
        def use(action: Callable[[Keyspace], object]) -> None:
            with Keyspace(folder / "keyspace") as store:
                action(store)

        use(write)
        return [lambda: use(read)]

    return writer


class Echo(Actor):
    value = In[int](int)
    echo = Out[int](int)

    def run(self, tick: Tick[None]) -> None:
        tick.done()


def run_network(store: Keyspace) -> None:
    network = Network(Graph(), "line", store=store)
    network.add("echo", Echo())
    network.start()
    network.close()


WRITERS: dict[Format, Writer] = {
    Format.STATE_FOLDER: new_mesh,
    Format.AUTHORITY_FOLDER: new_mesh,
    Format.LOCAL_STORE: local_store,
    Format.LINK_FOLDER: link_folder,
    Format.LINK_JOURNAL: link_journal,
    Format.BACKUP: backup,
    Format.HISTORY: history,
    Format.EVENT_LOG: event_log,
    Format.FENCE: fence,
    Format.PACKS_FOLDER: packs_folder,
    Format.KEYSPACE: in_keyspace(
        lambda store: store.put(VERSION_KEY, bytes([Format.KEYSPACE.version])), lambda store: None
    ),
    Format.CHECKPOINT: in_keyspace(
        lambda store: save_checkpoint(Graph(name="line"), store),
        lambda store: restore_checkpoint(Graph(name="line"), store),
    ),
    Format.GUARDED_WRITE: in_keyspace(
        lambda store: store.put(
            ("guarded", "line", "write", 1), msgpack.encode({"version": Format.GUARDED_WRITE.version})
        ),
        lambda store: WriteStore(store, "line").load(Graph(), {}),
    ),
    Format.NETWORK_STORE: in_keyspace(run_network, run_network),
    Format.GATEWAY_FILE: gateway_file,
}


def contents(folder: Path) -> dict[object, object]:
    """Return all files. Of a keyspace only the entries count, because its file notes each opening."""
    files: dict[object, object] = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    if files.pop(folder / "keyspace", None):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Format, "check", lambda *_: None)
            with Keyspace(folder / "keyspace") as store:
                files["entries"] = list(store.scan())
    return files


@pytest.mark.parametrize(
    ("form", "step"), [(form, step) for form in WRITERS for step in (1, -1) if form.version + step], ids=str
)
def test_another_format_is_refused_and_left_untouched(form: Format, step: int, tmp_path: Path) -> None:
    # The version before that of a state folder is that of 0.4, which is upgraded.
    step -= form is Format.STATE_FOLDER and step < 0
    with pytest.MonkeyPatch.context() as other_release:
        other_release.setattr(form, "_value_", (form.title, form.version + step))
        openers = WRITERS[form](tmp_path)
    before = contents(tmp_path)
    for opener in openers:
        message = f"{form.title}.*upgrade Meshfold" if step > 0 else f"an earlier .* the {form.title}"
        with pytest.raises(UnsupportedFormat, match=message) as caught:
            opener()
        assert (caught.value.version, caught.value.supported) == (form.version + step, form.version)
        assert contents(tmp_path) == before


async def test_a_newer_control_log_is_neither_run_nor_repaired(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.stop("hub")
    folder = mesh.folder("hub")
    (version,) = folder.glob(f"voter/*/{VERSION_FILE}")
    version.write_text(str(Format.CONTROL_LOG.version + 1))
    before = contents(folder / "voter")
    mesh.allow_failures("newer Meshfold")
    with contextlib.suppress(UnsupportedFormat):
        await mesh.restart("hub")
    assert isinstance(mesh.exit_error("hub"), UnsupportedFormat)
    for repair in (
        f"voter recover {folder} --recover-to 0",
        f"voter rebuild --state-dir {folder} --key-file {mesh.root_key} --yes",
    ):
        refused = await mesh.command(repair, check=False)
        assert refused.code == 2 and "a newer Meshfold has written the control log" in refused.err
    assert contents(folder / "voter") == before
    version.write_text(str(Format.CONTROL_LOG.version))
    await mesh.restart("hub")


def test_a_version_that_is_no_number_is_damage(tmp_path: Path) -> None:
    (tmp_path / VERSION_FILE).write_text("two")
    with pytest.raises(StoreDamaged, match="number of a version"):
        Format.STATE_FOLDER.check_folder(tmp_path)
