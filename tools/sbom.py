"""Print a software bill of materials in CycloneDX 1.5: python -m tools.sbom Cargo.lock NATS_SERVER

It lists the packages of the Python that runs it, that nats-server, and the crates of the lock file, including
those that only build or test the engine. The image runs it, so it uses only the standard library.
"""

import json
import subprocess
import sys
import tomllib
from importlib.metadata import distributions
from pathlib import Path


def component(kind: str, name: str, version: str) -> dict[str, str]:
    """Return the entry of one package."""
    return {"type": "library", "name": name, "version": version, "purl": f"pkg:{kind}/{name}@{version}"}


def main(lock: str, server: str) -> None:
    """Print the document."""
    crates = tomllib.loads(Path(lock).read_text(encoding="utf-8"))["package"]
    parts = {("pypi", package.name.lower().replace("_", "-"), package.version) for package in distributions()}
    parts |= {("cargo", crate["name"], crate["version"]) for crate in crates}
    version = subprocess.run(
        [server, "--version"], capture_output=True, text=True, check=True
    ).stdout.split()[-1]
    parts.add(("golang", "github.com/nats-io/nats-server/v2", version))
    components = [component(*part) for part in sorted(parts)]
    json.dump(
        {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "components": components}, sys.stdout
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
