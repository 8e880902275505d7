"""Copies an example that uses fixed ports, so that a test can run it beside other programs."""

import re
import shutil
from pathlib import Path

from meshfold_connectors.conformance.peers import ServerProcess

PORTS = ("4301", "4302", "4318", "4333", "5020", "5433", "8090", "16685", "16686")


def copy_with_free_ports(example: Path, folder: Path) -> dict[str, int]:
    """Return the port that replaces each of `PORTS` in the copy."""
    ports = {port: ServerProcess.free_port() for port in PORTS}
    shutil.copytree(example, folder, ignore=shutil.ignore_patterns("__pycache__"))
    for path in filter(Path.is_file, folder.iterdir()):
        path.write_text(re.sub("|".join(PORTS), lambda port: str(ports[port[0]]), path.read_text()))
    return ports
