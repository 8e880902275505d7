"""The manual has an example of every public name, and the names that it promises exist."""

import re
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshfold.core import Graph
from tools import public_objects

PAGES = sorted(public_objects.ROOT.glob("docs/coming-from/*.md"))


def test_every_public_name_has_an_example() -> None:
    bare = [
        f"{package}.{name}"
        for package, things in public_objects.packages().items()
        for name, thing in things.items()
        if not public_objects.has_example(thing)
    ]
    assert not bare, "add an example to the docstring, or use the name in docs/recipes or in a guide"


def test_an_import_alone_is_no_example() -> None:
    assert list(public_objects.used("from meshfold.core import Graph, Schema\nGraph()  # Schema")) == [Graph]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_every_equivalent_exists(page: Path) -> None:
    known = SimpleNamespace(**public_objects.documented(), graph=Graph())
    cells = [line.split("|")[2] for line in page.read_text("utf-8").splitlines() if line.startswith("| ")]
    assert all("`" in cell or cell == " Meshfold " for cell in cells), "a row has no equivalent"
    names = re.findall(r"`([^`]+)`", " ".join(cells))
    assert len(names) >= 10
    attrgetter(*names)(known)
