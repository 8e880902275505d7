"""The manual has every public name, and the names that it promises exist."""

from __future__ import annotations

import re
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshfold.core import Graph
from tools import api_pages

PAGES = sorted(api_pages.ROOT.glob("docs/coming-from/*.md"))


def test_the_reference_has_every_public_name() -> None:
    # Only the headings: Python versions print signatures differently.
    headings = re.compile(r"^#+ .*", re.MULTILINE)
    for name, text in api_pages.pages().items():
        written = (api_pages.FOLDER / name).read_text("utf-8")
        missing = set(headings.findall(text)) - set(headings.findall(written))
        assert not missing, "outdated: run python -m tools.api_pages"


def test_every_public_name_has_an_example() -> None:
    bare = [
        f"{package}.{name}"
        for package, things in api_pages.packages().items()
        for name, thing in things.items()
        if not api_pages.has_example(thing)
    ]
    assert not bare, "add an example to the docstring, or use the name in docs/recipes or in a guide"


def test_an_import_alone_is_no_example() -> None:
    assert list(api_pages.used("from meshfold.core import Graph, Schema\nGraph()  # Schema")) == [Graph]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_every_equivalent_exists(page: Path) -> None:
    known = SimpleNamespace(**api_pages.documented(), graph=Graph())
    cells = [line.split("|")[2] for line in page.read_text("utf-8").splitlines() if line.startswith("| ")]
    assert all("`" in cell or cell == " Meshfold " for cell in cells), "a row has no equivalent"
    names = re.findall(r"`([^`]+)`", " ".join(cells))
    assert len(names) >= 10
    attrgetter(*names)(known)
