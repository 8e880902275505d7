"""Folders from which tests build packs."""

from __future__ import annotations

from pathlib import Path

import wasmtime

from meshfold_ops.packs.archive import write_archive

NETWORK = """
format = "meshfold-network/1"
name = "scale"
exposed = { x = "times.a", out = "times.out" }
parameters = { factor = ["times.b"] }
actors.times = { use = "multiply", config = { b = 2.0 } }
"""
MODULE = """
from __future__ import annotations
import dataclasses, pathlib
import units.table
from units.table import FACTOR
from meshfold.core.actors import Actor, In, Out

pathlib.Path({mark!r}).touch()

class Scale(Actor):
    x, out = In(float), Out(float)

    @dataclasses.dataclass
    class Config:
        factor: float = FACTOR

    def run(self, tick):
        from units import table
        assert table is units.table and table.FACTOR == FACTOR
        tick.done(out=tick[self.x] * self.config.factor)
"""
#: Multiplies each row by the parameter.
SCALE = """
(block $end (loop $row
  (br_if $end (i32.eq (local.get $at) (i32.shl (local.get $rows) (i32.const 3))))
  (f64.store (i32.add (local.get $out) (local.get $at))
    (f64.mul (local.get $factor) (f64.load (i32.add (local.get $x) (local.get $at)))))
  (local.set $at (i32.add (local.get $at) (i32.const 8)))
  (br $row)))
(local.get $rows)
"""


def source(folder: Path, kind: str, data: bytes, version: str = "2.0.0", more: str = "") -> Path:
    """Write the sources of the pack `units`, with the template `scale`."""
    file = {"network": "scale.toml", "python": "units.whl", "wasm": "units.wasm"}[kind]
    folder.mkdir(exist_ok=True)
    (folder / file).write_bytes(data)
    (folder / "pack.toml").write_text(
        f'name = "units"\nversion = "{version}"\nkind = "{kind}"\n[templates.scale]\nfile = "{file}"\n{more}'
    )
    return folder


def network_source(folder: Path) -> Path:
    return source(folder, "network", NETWORK.encode())


def python_source(folder: Path, major: int = 2) -> Path:
    """The default factor is the major version. Importing the module creates the file `imported`."""
    files = {
        "units/__init__.py": MODULE.format(mark=str(folder / "imported")).encode(),
        "units/table.py": f"FACTOR = {major}.0".encode(),
        "units-1.dist-info/entry_points.txt": b"[meshfold.templates]\nscale = units:Scale\n",
    }
    return source(folder, "python", write_archive(files), f"{major}.0.0")


def wasm_source(
    folder: Path, body: str = SCALE, of: str = "float", imports: str = "", more: str = ""
) -> Path:
    text = f"""(module {imports} (memory (export "memory") 1)
      (func (export "scale") (param $rows i32) (param $x i32) (param $out i32)
        (param $factor f64) (result i32)
        (local $at i32) {body}))"""
    ports = f'inputs.x = "{of}"\noutputs.out = "{of}"\nparameters.factor = 2.0\n'
    return source(folder, "wasm", bytes(wasmtime.wat2wasm(text)), more=ports + more)
