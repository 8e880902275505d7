"""Folders from which tests build packs."""

from pathlib import Path

import wasmtime

NETWORK = """
format = "meshfold-network/1"
name = "scale"
exposed = { x = "times.a", out = "times.out" }
parameters = { factor = ["times.b"] }
actors.times = { use = "multiply", config = { b = 2.0 } }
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
    file = {"network": "scale.toml", "wasm": "units.wasm"}[kind]
    folder.mkdir(exist_ok=True)
    (folder / file).write_bytes(data)
    (folder / "pack.toml").write_text(
        f'name = "units"\nversion = "{version}"\nkind = "{kind}"\n[templates.scale]\nfile = "{file}"\n{more}'
    )
    return folder


def network_source(folder: Path, major: int = 2) -> Path:
    """The default factor is the major version."""
    return source(folder, "network", NETWORK.replace("2.0", f"{major}.0").encode(), f"{major}.0.0")


def wasm_source(
    folder: Path, body: str = SCALE, of: str = "float", imports: str = "", more: str = ""
) -> Path:
    text = f"""(module {imports} (memory (export "memory") 1)
      (func (export "scale") (param $rows i32) (param $x i32) (param $out i32)
        (param $factor f64) (result i32)
        (local $at i32) {body}))"""
    ports = f'inputs.x = "{of}"\noutputs.out = "{of}"\nparameters.factor = 2.0\n'
    return source(folder, "wasm", bytes(wasmtime.wat2wasm(text)), more=ports + more)
