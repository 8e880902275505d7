"""The list of public names is up to date, and the check finds differences."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import api_pages
import public_api


def test_the_list_is_the_one_of_the_packages() -> None:
    listed = (public_api.ROOT / public_api.LIST).read_text("utf-8").splitlines()
    assert listed == public_api.names(), "run tools/public_api.py, and look at what it changed"


def test_there_are_few_names() -> None:
    assert len(public_api.names()) <= public_api.NAMES_MAX


def test_each_thing_has_one_name_and_each_name_one_thing() -> None:
    groups = [*api_pages.packages().values(), *api_pages.returned().values()]
    names = Counter(name for things in groups for name in things)
    assert [name for name, count in names.items() if count > 1] == []
    assert len({id(thing) for things in groups for thing in things.values()}) == len(names)


def test_every_package_has_public_names() -> None:
    packages = {name.split(".")[1] for name in public_api.names()}
    assert packages == set(public_api.PACKAGES)


def test_what_a_package_exports_is_read_and_private_packages_are_not(tmp_path: Path) -> None:
    for folder, text in (
        ("core", '__all__ = ("A", "B")\n'),
        ("core/_inner", '__all__ = ("C",)\n'),
        ("core/sub", "x = 1\n"),
    ):
        place = tmp_path / "core/python/meshfold" / folder
        place.mkdir(parents=True)
        (place / "__init__.py").write_text(text)
    assert public_api.names(tmp_path) == ["meshfold.core.A", "meshfold.core.B"]
