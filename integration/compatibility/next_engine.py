"""Builds the engine of a possible next release, which has new formats for batches and operator states.

Both are encrypted wherever they leave a process. So the new decoders write a line to stderr when they first
read a new format.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import meshfold_native
from integration.compatibility.next_release import LEVEL
from tools.formats import ROOT

NEW_BATCH = "read a batch of the next release"
NEW_STATE = "read an operator state of the next release"

_CRATES = ("core", "security", "consensus", "native")


def _report(line: str) -> str:
    return f'static ONCE: std::sync::Once = std::sync::Once::new(); ONCE.call_once(|| eprintln!("{line}"));'


#: By file: a piece of code, and what is inserted after it.
_INSERTIONS = {
    "core/src/batch.rs": {
        "&[(VERSION, FormatLevel::FIRST)": f", (VERSION + 1, FormatLevel({LEVEL}))",
        "Some((&VERSION, rest)) => Ok(Self { rest }),": (
            f"Some((&new, rest)) if new == VERSION + 1 => {{ {_report(NEW_BATCH)} Ok(Self {{ rest }}) }}"
        ),
    },
    "core/src/operator/saved.rs": {
        "return Ok((Vec::new(), 0));\n    }": f'if level.0 >= {LEVEL} {{ parts.push(b"next".to_vec()); }}',
        "let (own, parts) = parts.split_first().ok_or_else(invalid)?;": (
            f'let parts = match parts {{ [old @ .., b"next"] => {{ {_report(NEW_STATE)} old }} old => old }};'
        ),
    },
}


def changed_sources() -> dict[str, str]:
    """Return the Rust files that differ in the next release, by path."""
    sources: dict[str, str] = {}
    for path, insertions in _INSERTIONS.items():
        source = (ROOT / path).read_text()
        for code, inserted in insertions.items():
            assert source.count(code) == 1, f"{path} has changed: adapt the insertion after {code!r}"
            source = source.replace(code, code + inserted)
        sources[path] = source
    return sources


def build_next_engine(workspace: Path, release: Path) -> None:
    """Build the engine in a temporary folder, and add it to the result of `create_next_release`."""
    for crate in _CRATES:
        shutil.copytree(ROOT / crate, workspace / crate, ignore=shutil.ignore_patterns("python", "*.py*"))
    for name in ("Cargo.toml", "Cargo.lock"):
        shutil.copy(ROOT / name, workspace)
    for path, source in changed_sources().items():
        (workspace / path).write_text(source)

    # The dependencies are copied, because a build in the same folder would replace the checkout's engine.
    compiled = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "optimized"
    output = workspace / "target" / "optimized"
    if compiled.exists():
        shutil.copytree(compiled, output, ignore=shutil.ignore_patterns("incremental", "*meshfold*"))
    command = ["cargo", "build", "--locked", "--package=meshfold-native", "--profile=optimized"]
    # The rehearsal has little traffic, so the time to compile matters more than the speed.
    command += [f"--config=profile.optimized.package.meshfold-{crate}.opt-level=0" for crate in _CRATES]
    environ = {
        "CARGO_TARGET_DIR": str(output.parent),
        "PYO3_PYTHON": sys.executable,
        "PYO3_BUILD_EXTENSION_MODULE": "1",
    }
    subprocess.run(command, cwd=workspace, env=os.environ | environ, check=True)

    package = release / "meshfold_native"
    shutil.copytree(Path(meshfold_native.__file__).parent, package)
    shutil.copy(output / "libmeshfold_native.so", package / "meshfold_native.abi3.so")
    shutil.rmtree(workspace)
