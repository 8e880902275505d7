"""The manual has every public name, and the names that it promises exist."""

from __future__ import annotations

import re
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import api_pages
import pytest
from meshfold.core import Graph

PAGES = sorted(api_pages.ROOT.glob("docs/coming-from/*.md"))


def test_the_reference_has_every_public_name() -> None:
    # Only the headings: Python versions print signatures differently.
    headings = re.compile(r"^#+ .*", re.MULTILINE)
    for name, text in api_pages.pages().items():
        written = (api_pages.FOLDER / name).read_text("utf-8")
        missing = set(headings.findall(text)) - set(headings.findall(written))
        assert not missing, "outdated: run python tools/api_pages.py"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_every_equivalent_exists(page: Path) -> None:
    public = {
        name: thing for things in reversed(api_pages.packages().values()) for name, thing in things.items()
    }
    known = SimpleNamespace(**public, graph=Graph())
    cells = [line.split("|")[2] for line in page.read_text("utf-8").splitlines() if line.startswith("| ")]
    names = re.findall(r"`([^`]+)`", " ".join(cells))
    assert len(names) >= 10
    attrgetter(*names)(known)
