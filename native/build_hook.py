"""A hook of Hatchling, which builds the engine with maturin, and adds it to the wheel `meshfold`.

Three environment variables control it:

- `ENGINE_PROFILE` is the Cargo profile: `release`, `optimized` or `editable` (see Cargo.toml). The default
  is `release`, or `editable` for an editable install.
- `ENGINE_WHEEL` is the path of a wheel from `maturin build`, whose engine is used instead. It serves
  cross-compilation, and builds in a manylinux container.
- `ENGINE_OUTPUT_FD` is an inherited file descriptor for the output of the build, which installers hide.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class EngineHook(BuildHookInterface):
    """Adds the package `meshfold_native`, and gives the wheel the platform tag of its engine."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Build the engine. `version` is `standard` or `editable`."""
        self._folder = Path(tempfile.mkdtemp(prefix="meshfold-engine-"))
        is_editable = version == "editable"
        if prebuilt := os.environ.get("ENGINE_WHEEL"):
            wheel = Path(prebuilt)
        else:
            default = "editable" if is_editable else "release"
            wheel = self._compile(os.environ.get("ENGINE_PROFILE") or default)
        _, engine_version, *tag = wheel.stem.split("-")
        if engine_version != self.metadata.version:
            raise SystemExit(f"{wheel} is not the engine of Meshfold {self.metadata.version}; build it again")
        files = build_data["force_include_editable" if is_editable else "force_include"]
        with zipfile.ZipFile(wheel) as archive:
            for name in archive.namelist():
                if not name.partition("/")[0].endswith(".dist-info"):
                    files[archive.extract(name, self._folder)] = name
        build_data["tag"] = "-".join(tag)
        build_data["pure_python"] = False

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary files."""
        shutil.rmtree(self._folder)

    def _compile(self, profile: str) -> Path:
        if shutil.which("cargo") is None:
            raise SystemExit(
                "Meshfold's engine is compiled from source, but `cargo` was not found."
                " Install Rust from https://rustup.rs, or install a wheel from `make wheel`."
            )
        command = [sys.executable, "-m", "maturin", "build", "--manifest-path", "native/Cargo.toml"]
        command += ["--locked", "--strip", "--profile", profile, "--compatibility", "linux"]
        # Each build has a new environment. Naming its Python would make Cargo compile PyO3 again.
        command += ["--interpreter", os.path.realpath(sys.executable), "--out", str(self._folder)]
        output = int(number) if (number := os.environ.get("ENGINE_OUTPUT_FD")) else None
        subprocess.run(command, cwd=self.root, check=True, stdout=output, stderr=output)
        (wheel,) = self._folder.glob("*.whl")
        return wheel
