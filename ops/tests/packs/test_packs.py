"""Packs of both kinds: built, signed, loaded, used, and attacked."""

import errno
import io
import os
import signal
import zipfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from meshfold.actors import Network
from meshfold.core import Graph
from meshfold.core.errors import ConfigError, EffectDenied, PackRejected, WiringError
from meshfold.ops.packs import Pack, PackKey, Packs, build_pack
from meshfold_actors.templates import extensions
from meshfold_mesh.member.audit_log import parse_audit_log
from meshfold_ops.packs.archive import write_archive
from ops.tests.support.packing import NETWORK, network_source, source, wasm_source

pytestmark = pytest.mark.slow

KINDS = pytest.mark.parametrize("make", [network_source, wasm_source])


@pytest.fixture
def key(tmp_path: Path) -> PackKey:
    return PackKey.create(tmp_path / "author.key")


@pytest.fixture
def packs(tmp_path: Path, key: PackKey) -> Packs:
    return Packs(tmp_path / "packs", trust=[key.public])


def built(folder: Path, *keys: PackKey) -> bytes:
    return build_pack(folder, folder, keys=keys).read_bytes()


def results(template: Any, *values: Any, **options: Any) -> list[Any]:
    """Return the outputs for some inputs, and then the errors."""
    with Graph() as graph, Network(graph, "desk") as net:
        net.add("scale", template, **options)
        out = graph.stream(net.route("scale.out"))
        net.start()
        for value in values:
            net.publish("scale.x", value)
        net.drain(60)
        return [event.value for event in out.blocking(0)] + [
            one.error for one in net.events(0) if one.kind == "failed"
        ]


def audited(packs: Packs) -> list[str]:
    log = parse_audit_log("packs", (packs.folder / "audit.log").read_bytes().splitlines())
    assert not log.unreadable
    return [entry.because.partition(",")[0] for entry in log.entries]


@KINDS
@pytest.mark.covers("R43")
def test_a_pack_is_built_signed_loaded_and_used(
    make: Callable[[Path], Path], tmp_path: Path, key: PackKey, packs: Packs
) -> None:
    data = built(make(tmp_path), key)
    assert data == built(tmp_path, key)
    declared = packs.load(data).manifest.templates["scale"]
    assert (declared.inputs, declared.outputs, [*declared.parameters]) == (
        {"x": "float"},
        {"out": "float"},
        ["factor"],
    )
    assert results(packs.template("units@2/scale"), 1.5, 4.0) == [3.0, 8.0]
    assert results(packs.template("units/scale", factor=10.0), 1.5) == [15.0]
    net = Network(Graph(), "desk")
    net.add("scale", packs.template("units@2/scale", factor=3.0))
    net.save(tmp_path / "desk.toml")
    assert (tmp_path / "desk.toml").read_text().endswith('use = "units@2/scale"\nconfig = { factor = 3.0 }\n')
    assert Network.load(tmp_path / "desk.toml", packs=packs).describe() == net.describe()


@pytest.mark.covers("R43")
def test_a_template_of_a_pack_runs_in_a_process(tmp_path: Path, key: PackKey, packs: Packs) -> None:
    packs.load(built(wasm_source(tmp_path), key))
    assert results(packs.template("units/scale", factor=3.0), 1.5, run="process") == [4.5]


INSTALLED_MODULE = """
import msgspec
from meshfold.actors import Actor, In, Out

class Times(Actor):
    a = In(float)
    out = Out(float)

    class Config(msgspec.Struct):
        b: float

    def run(self, tick):
        tick.done(out=tick[self.a] * self.config.b)
"""


@pytest.mark.covers("R43")
def test_a_pack_uses_a_python_template_only_if_its_package_is_installed(
    tmp_path: Path, key: PackKey, packs: Packs, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = source(tmp_path / "source", "network", NETWORK.replace("multiply", "weighing.times").encode())
    with pytest.raises(WiringError, match="weighing.times"):
        built(folder, key)
    metadata = tmp_path / "weighing-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: weighing\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[meshfold.templates]\nweighing.times = weighing:Times\n")
    (tmp_path / "weighing.py").write_text(INSTALLED_MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    # A process looks for entry points only once.
    monkeypatch.setattr(extensions, "_points", extensions._points.__wrapped__)
    packs.load(built(folder, key))
    assert results(packs.template("units/scale", factor=3.0), 1.5) == [4.5]


@pytest.mark.covers("R43")
def test_versions_are_used_side_by_side(tmp_path: Path, key: PackKey, packs: Packs) -> None:
    for major in (10, 1, 2):
        packs.load(built(network_source(tmp_path, major), key))
    found = [packs.template(f"{name}/scale") for name in ("units@1", "units@2.0.0", "units")]
    assert [results(one, 1.0) for one in found] == [[1.0], [2.0], [10.0]]
    with pytest.raises(WiringError, match="did you mean units@2/scale"):
        packs.template("units@2/scael")


@pytest.mark.covers("R43")
def test_loading_is_idempotent_and_a_version_has_one_content(
    tmp_path: Path, key: PackKey, packs: Packs
) -> None:
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(packs.load, [built(network_source(tmp_path), key)] * 4))
    assert audited(packs) == [f"signed by {key.public}"]
    other = built(wasm_source(tmp_path), key)
    with pytest.raises(PackRejected, match="different content"):
        packs.load(other)
    packs.remove("units@2.0.0")
    assert packs.load(other).manifest.kind == "wasm"


@pytest.mark.covers("R43")
def test_only_trusted_packs_load_and_an_exception_is_recorded(tmp_path: Path, packs: Packs) -> None:
    for keys in ([], [PackKey.create(tmp_path / "other.key")]):
        data = built(network_source(tmp_path), *keys)
        with pytest.raises(PackRejected) as refused:
            packs.load(data)
        assert refused.value.reason == "key" and not packs.folder.exists()
    packs.load(data, unsigned=True)
    assert audited(packs) == ["unsigned"]
    assert results(packs.template("units/scale"), 1.0) == [2.0]


@pytest.mark.covers("R43")
def test_a_pack_is_verified_again_when_it_is_used(tmp_path: Path, key: PackKey, packs: Packs) -> None:
    pack = packs.load(built(network_source(tmp_path), key))
    with pytest.raises(PackRejected, match="no trusted key"):
        Packs(packs.folder).template("units/scale")
    changed = {**pack.files, "scale.toml": NETWORK.replace("2.0", "0.0").encode()}
    (packs.folder / pack.id / "pack.mfpack").write_bytes(write_archive(changed))
    with pytest.raises(PackRejected, match="was changed"):
        packs.template("units/scale")


@pytest.mark.covers("R43")
def test_a_pack_that_is_signed_with_a_new_key_can_be_loaded_again(
    tmp_path: Path, key: PackKey, packs: Packs
) -> None:
    packs.load(built(network_source(tmp_path), key))
    new = PackKey.create(tmp_path / "new.key")
    later = Packs(packs.folder, trust=[new.public])
    later.load(built(tmp_path, new))
    assert results(later.template("units/scale"), 1.0) == [2.0]


def with_entry(files: dict[str, bytes], name: str, data: bytes = b"", mode: int = 0o100644) -> bytes:
    out = io.BytesIO(write_archive(files))
    with zipfile.ZipFile(out, "a") as archive:
        entry = zipfile.ZipInfo(name)
        entry.external_attr = mode << 16
        archive.writestr(entry, data, zipfile.ZIP_DEFLATED)
    return out.getvalue()


@pytest.mark.covers("R43")
def test_a_hostile_pack_is_refused_and_leaves_nothing(tmp_path: Path, key: PackKey, packs: Packs) -> None:
    data = built(network_source(tmp_path), key)
    files = dict(Pack.inspect(data).files)

    def changed(old: str, new: str, **others: bytes) -> bytes:
        return write_archive(
            files | {"pack.json": files["pack.json"].replace(old.encode(), new.encode())} | others
        )

    attacks = [
        ("format", data[:-30]),
        ("format", changed('"units"', '"../units"')),
        ("format", changed('"network"', '"python"', **{"signatures.json": b"{}"})),
        ("abi", changed('"abi": 1', '"abi": 2')),
        ("signature", changed("2.0.0", "2.0.1")),
        ("digest", write_archive(files | {"scale.toml": b""})),
        ("digest", with_entry(files, "more.py")),
        *(
            ("path", with_entry(files, path))
            for path in ("../x", "/x", "a\\..\\x", "PACK.JSON", "scale.toml/x")
        ),
        ("path", with_entry(files, "link", b"..", 0o120777)),
        ("size", with_entry(files, "bomb", bytes(4_000_000))),
    ]
    before = {*tmp_path.rglob("*"), packs.folder}
    for reason, hostile in attacks:
        with pytest.raises(PackRejected) as refused:
            packs.load(hostile, unsigned=True)
        assert refused.value.reason == reason
        assert {*tmp_path.rglob("*")} <= before
    packs.load(changed('"x": "float"', '"y": "float"', **{"signatures.json": b"{}"}), unsigned=True)
    with pytest.raises(PackRejected, match="declares"):
        packs.template("units/scale")


@pytest.mark.covers("R43")
def test_a_disk_that_fails_at_any_step_leaves_no_half_pack(
    tmp_path: Path, key: PackKey, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = built(network_source(tmp_path), key)
    left = 0

    def fsync(_: int) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fsync)
    Packs(tmp_path / "counted", trust=[key.public]).load(data)
    # The last one syncs the folder after the pack has appeared in it.
    steps = range(1, -left)
    assert len(steps) >= 5
    for step in steps:
        packs = Packs(tmp_path / str(step), trust=[key.public])
        left = step
        with pytest.raises(ConfigError, match="No space"):
            packs.load(data)
        assert packs.ids() == []
        packs.load(data)
        assert audited(packs) and results(packs.template("units/scale"), 1.0) == [2.0]


@pytest.mark.covers("R43")
def test_a_network_pack_declares_its_effects_and_gets_none_by_itself(
    tmp_path: Path, key: PackKey, packs: Packs
) -> None:
    text = (
        'format = "meshfold-network/1"\nname = "n"\n'
        f'actors.read = {{ use = "read_file", config.path = "{tmp_path}/x" }}'
    )
    pack = packs.load(built(source(tmp_path, "network", text.encode()), key))
    assert pack.manifest.templates["scale"].effects == ("files",)
    with pytest.raises(EffectDenied), Network(Graph(), "desk") as net:
        net.add("x", packs.template("units/scale"))
        net.start()


@pytest.mark.covers("R43")
def test_wasm_is_called_with_columns(tmp_path: Path, key: PackKey, packs: Packs) -> None:
    packs.load(built(wasm_source(tmp_path, of="list[float]"), key))
    column = [float(row) for row in range(20_000)]
    assert results(packs.template("units/scale"), column, []) == [[2 * row for row in column], []]


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ("(loop (br 0)) (i32.const 0)", "fuel"),
        ("(memory.grow (i32.const 2000))", "returned -1"),
        ("(i32.load (i32.const -8))", "out of bounds"),
        ("(i32.const 1000000)", "returned 1000000"),
        ("(call 0 (i32.const 0) (i32.const 0) (i32.const 0) (f64.const 0))", "stack"),
    ],
)
@pytest.mark.covers("R43")
def test_hostile_wasm_fails_its_tick_only(
    body: str, error: str, tmp_path: Path, key: PackKey, packs: Packs
) -> None:
    packs.load(built(wasm_source(tmp_path, body), key))
    assert [error in one for one in results(packs.template("units/scale", fuel=1_000_000), 1.0, 2.0)] == [
        True,
        True,
    ]


def test_a_trap_needs_no_signal_handler(tmp_path: Path, key: PackKey, packs: Packs) -> None:
    """Another library of the process can replace that handler, or block the signal."""
    packs.load(built(wasm_source(tmp_path, "(i32.load (i32.const -8))"), key))
    template = packs.template("units/scale")
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGSEGV, signal.SIGILL])
    try:
        assert "out of bounds" in results(template, 1.0)[0]
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@pytest.mark.covers("R43")
def test_wasm_imports_only_declared_effects(tmp_path: Path, key: PackKey, packs: Packs) -> None:
    body = "(f64.store (local.get $out) (call $f)) (i32.const 1)"
    declared = 'effects = ["random"]'
    imports = '(import "meshfold" "random" (func $f (result f64)))'
    for text, more in ((imports, ""), (imports.replace("meshfold", "wasi_snapshot_preview1"), declared)):
        with pytest.raises(PackRejected, match="imports"):
            built(wasm_source(tmp_path, body, imports=text, more=more))
    packs.load(built(wasm_source(tmp_path, body, imports=imports, more=declared), key))
    first, second = results(packs.template("units/scale"), 1.0, 1.0)
    assert 0 <= first < 1 and first != second
