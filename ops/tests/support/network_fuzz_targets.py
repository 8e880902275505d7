"""Fuzz targets for network files, reflow exports and packs. They may raise only typed errors.

Random bytes seldom pass a parser or a checksum. So an input that is refused also seeds a change of the
structure of a valid one.
"""

import copy
import json
import random
import re
import tempfile
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from actors.tests.reflow_exports import CASES, KILN, single
from core.tests.core_fuzz_targets import Parts
from meshfold.actors import Network, templates
from meshfold.core import Graph
from meshfold.core.errors import MeshfoldError
from meshfold.ops.packs import Pack, PackKey, Packs, build_pack
from meshfold_ops.packs.archive import write_archive
from meshfold_security.pack_key import pack_digest
from ops.tests.support.packing import network_source, wasm_source

__all__ = ("NETWORK_TARGETS",)

ODD: list[Any] = [
    None,
    True,
    0,
    -1,
    2**63,
    1e308,
    float("nan"),
    "",
    "a.b",
    "../x",
    "\0",
    "é" * 300,
    [],
    [[]],
    {},
    {"$bytes": "AA=="},
]
FILE = b"""format = "meshfold-network/1"
name = "desk"
connections = [{ source = "a.out", sink = "b.x", flow = { overflow = "latest" } }, { source = "a.out", sink = "c.i", durable = true }]
initial = [{ port = "go", value = 1 }]
exposed.go = "a.in"
groups.g = ["a"]
notes.g = "text"
actors.a = { use = "pass", types.in = { kind = "int", name = "n", version = 1 }, on = "edge" }
actors.b.config.k = 3
actors.b.network = { name = "in", exposed.x = "m.a", parameters.k = ["m.b"], actors.m = { use = "add", config.b = 1 } }
[actors.c]
use = "placeholder"
config = { component = "x", inputs = ["i"] }
run = "thread"
workers = 2
deadline = 1.5
on_failure = { kind = "retry", times = 2, backoff = 0.1, then = { kind = "stop" } }
"""  # noqa: E501 - TOML cannot wrap an inline table


def reshaped(document: Any, rng: random.Random) -> bytes:
    """Return the JSON of a document in which a value was replaced, moved or removed."""
    parts = [copy.deepcopy(document)]
    places: list[tuple[Any, Any]] = []
    for part in parts:
        for key in part if isinstance(part, dict) else range(len(part)) if isinstance(part, list) else ():
            places.append((part, key))
            parts.append(part[key])
    part, key = rng.choice(places)
    if rng.random() < 0.75:
        part[key] = copy.deepcopy(rng.choice(rng.choice((ODD, parts))))
    else:
        value = part.pop(key)
        if isinstance(part, dict) and rng.random() < 0.5:
            part[str(rng.choice((rng.choice(ODD), rng.choice(places)[1])))] = value
    return json.dumps(parts[0]).encode()


def _twice(
    attempt: Callable[[bytes, Path], None], other: Callable[[random.Random], bytes]
) -> Callable[[bytes], str]:
    def outcome(data: bytes) -> str:
        with tempfile.TemporaryDirectory() as folder:
            try:
                attempt(data, Path(folder))
            except MeshfoldError as error:
                return re.sub(r"'.*'|[^a-z ]", "", error.what.replace(folder, ""))[:40]
        return ""

    return lambda data: outcome(data) and outcome(other(random.Random(data)))


def _use(net: Network, folder: Path) -> None:
    """What was accepted can be drawn, and stays the same when it is saved and loaded."""
    net.check()
    drawn = net.diagram(expand=True)
    net.save(folder / "saved.toml")
    try:
        assert Network.load(folder / "saved.toml").diagram(expand=True) == drawn
    except MeshfoldError as error:
        raise AssertionError("a saved network cannot be loaded") from error


def _files() -> Parts:
    head = {"format": "meshfold-network/1", "name": "n"}
    singles = [{**head, "actors": {"a": {"use": info.name, "config": info.example}}} for info in templates()]
    whole = tomllib.loads(FILE.decode())

    def attempt(data: bytes, folder: Path) -> None:
        path = folder / ("n.json" if data.startswith(b"{") else "n.toml")
        path.write_bytes(data)
        _use(Network.load(path), folder)

    with tempfile.TemporaryDirectory() as folder:
        attempt(FILE, Path(folder))
    return (
        "network file",
        (FILE, json.dumps(whole).encode()),
        _twice(attempt, lambda rng: reshaped(rng.choice((whole, rng.choice(singles))), rng)),
    )


def _exports() -> Parts:
    texts = [KILN, *(single(*case[:4]) for case in CASES)]

    def attempt(data: bytes, folder: Path) -> None:
        _use(Network.from_reflow(data, partial=len(data) % 2 == 0), folder)

    seeds = tuple(text.encode() for text in texts[::8])
    return "reflow export", seeds, _twice(attempt, lambda rng: reshaped(json.loads(rng.choice(texts)), rng))


def _packs() -> Parts:
    with tempfile.TemporaryDirectory() as name:
        key = PackKey.create(Path(name) / "key")
        sources: list[Callable[[Path], Path]] = [network_source, wasm_source]
        seeds = tuple(build_pack(source(Path(name)), name, keys=[key]).read_bytes() for source in sources)

    def attempt(data: bytes, folder: Path) -> None:
        packs = Packs(folder / "packs")
        try:
            manifest = packs.load(data, unsigned=True).manifest
        except MeshfoldError:
            assert {*folder.rglob("*")} <= {packs.folder}
            raise
        for template in manifest.templates:
            Network(Graph(), "n").add("a", packs.template(f"{manifest.name}/{template}"))

    def other(rng: random.Random) -> bytes:
        files = Pack.inspect(rng.choice(seeds)).files
        manifest = json.loads(files["pack.json"])
        (path,) = manifest["files"]
        if rng.random() < 0.7:
            return write_archive({path: files[path], "pack.json": reshaped(manifest, rng)})
        content = bytearray(files[path])
        content[rng.randrange(len(content))] = rng.randrange(256)
        manifest["files"][path] = pack_digest(bytes(content))
        return write_archive({path: bytes(content), "pack.json": json.dumps(manifest).encode()})

    return "pack", seeds, _twice(attempt, other)


NETWORK_TARGETS = {"network-file": _files, "reflow-export": _exports, "pack": _packs}
