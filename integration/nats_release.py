"""A mirror of the official releases of nats-server in a folder,
from which `tools/download_nats.sh` downloads.
"""

import hashlib
import os
import platform
import re
import subprocess
import tarfile
from pathlib import Path

__all__ = ("CHECKOUT", "VERSION", "download", "publish")

CHECKOUT = Path(__file__).parents[1]
VERSION: str = re.findall(r"^ARG NATS=nats:(.*)$", (CHECKOUT / "Dockerfile").read_text(), re.MULTILINE)[0]


def publish(mirror: Path, binary: Path) -> Path:
    """Write the archive and the checksums of a release with this binary. Return the archive."""
    name = f"nats-server-v{VERSION}-linux-{'amd64' if platform.machine() == 'x86_64' else 'arm64'}"
    archive = mirror / f"v{VERSION}" / f"{name}.tar.gz"
    archive.parent.mkdir(parents=True)
    with tarfile.open(archive, "w:gz", compresslevel=1) as packed:
        packed.add(binary, f"{name}/nats-server")
    digest = hashlib.sha256(archive.read_bytes()).hexdigest()
    archive.with_name("SHA256SUMS").write_text(
        f"{'0' * 64}  {name}.sbom.spdx.json\n{digest}  {archive.name}\n"
    )
    return archive


def download(mirror: Path, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run `tools/download_nats.sh` against the mirror."""
    command = [CHECKOUT / "tools/download_nats.sh", folder]
    environment = os.environ | {"NATS_RELEASES": mirror.as_uri()}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
