"""The files that the page on the architecture and the READMEs of the code name are there."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = ("core", "actors", "security", "consensus", "mesh", "connectors", "library", "ops", "testing")
MAPS = [
    ROOT / "docs/contributing/architecture.md",
    ROOT / "benchmarks/README.md",
    *(page for package in PACKAGES for page in sorted((ROOT / package).rglob("README.md"))),
]
SOURCES = [
    path.relative_to(ROOT).as_posix()
    for folder in (*PACKAGES, "src", "native", "benchmarks", "integration", "tools")
    for pattern in ("*.py", "*.rs")
    for path in (ROOT / folder).rglob(pattern)
]


@pytest.mark.parametrize("page", MAPS, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_every_file_that_a_map_names_exists(page: Path) -> None:
    names = re.findall(r"`(?:\.\./)*([a-z0-9_/]+\.(?:py|rs))`", page.read_text("utf-8"))
    missing = [name for name in names if not any(f"/{source}".endswith(f"/{name}") for source in SOURCES)]
    assert not missing
