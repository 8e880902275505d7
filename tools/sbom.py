"""Print a software bill of materials in CycloneDX 1.5: python tools/sbom.py Cargo.lock

It lists the packages of the Python that runs it, and the crates of the lock file, including those that only build or test the engine.
The image runs it, so it uses only the standard library.
"""

from __future__ import annotations

import json
import sys
import tomllib
from importlib.metadata import distributions
from pathlib import Path


def component(kind: str, name: str, version: str) -> dict[str, str]:
    """Return the entry of one package."""
    return {"type": "library", "name": name, "version": version, "purl": f"pkg:{kind}/{name}@{version}"}


def main(lock: str) -> None:
    """Print the document."""
    crates = tomllib.loads(Path(lock).read_text(encoding="utf-8"))["package"]
    parts = {("pypi", package.name.lower().replace("_", "-"), package.version) for package in distributions()}
    parts |= {("cargo", crate["name"], crate["version"]) for crate in crates}
    components = [component(*part) for part in sorted(parts)]
    json.dump(
        {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "components": components}, sys.stdout
    )


if __name__ == "__main__":
    main(sys.argv[1])
