"""Every way to deploy gets the same official release of nats-server,
and the handbook verifies its download.
"""

import os
from pathlib import Path

import pytest
import yaml

from integration.nats_release import CHECKOUT, VERSION, download, publish


def test_the_image_the_chart_and_compose_use_the_same_official_image() -> None:
    image = yaml.safe_load((CHECKOUT / "helm/meshfold/values.yaml").read_text())["nats"]["image"]
    assert (image["registry"], image["repository"], image["tag"]) == ("docker.io", "library/nats", VERSION)
    compose = yaml.safe_load((CHECKOUT / "compose.yaml").read_text())
    assert compose["services"]["nats"]["image"] == f"${{NATS_IMAGE:-nats:{VERSION}}}"
    assert "nats-server" not in (CHECKOUT / "tools/requirements/run.txt").read_text()


@pytest.mark.parametrize("fault", ["", "changed", "not listed", "no checksums"])
def test_a_release_is_installed_only_if_it_has_the_published_checksum(tmp_path: Path, fault: str) -> None:
    binary = tmp_path / "binary"
    binary.write_text("the server")
    archive = publish(tmp_path / "mirror", binary)
    checksums = archive.with_name("SHA256SUMS")
    if fault == "changed":
        binary.write_text("another program")
        publish(tmp_path / "other", binary).replace(archive)
    elif fault == "not listed":
        checksums.write_text(checksums.read_text().splitlines()[0])
    elif fault == "no checksums":
        checksums.unlink()
    done = download(tmp_path / "mirror", tmp_path / "dist")
    installed = tmp_path / "dist/nats-server"
    if fault:
        assert done.returncode == 1 and "SHA256SUMS" in done.stderr and not installed.exists()
    else:
        assert done.returncode == 0, done.stderr
        assert installed.read_text() == "the server" and os.access(installed, os.X_OK)
