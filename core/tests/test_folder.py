"""The handle of a folder reaches nothing outside of it."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from meshfold.actors import Effects, Folder
from meshfold.core import EffectDenied

USES: dict[str, Callable[[Folder, str], object]] = {
    "read": lambda folder, name: folder.read(name, 100),
    "create": lambda folder, name: folder.open(name, "xb").close(),
    "append": lambda folder, name: folder.open(name, "a+b").close(),
    "status": lambda folder, name: folder.status(name),
    "make_folder": lambda folder, name: folder.make_folder(name),
    "replace": lambda folder, name: folder.replace("own", name),
    "take": lambda folder, name: folder.replace(name, "own"),
    "remove": lambda folder, name: folder.remove(name),
}


@pytest.fixture
def allowed(tmp_path: Path) -> Path:
    (tmp_path / "outside").write_text("outside")
    (tmp_path / "data").mkdir()
    (tmp_path / "data/own").write_text("own")
    (tmp_path / "data/up").symlink_to(tmp_path)
    return tmp_path / "data"


@pytest.mark.parametrize("use", USES)
def test_only_plain_names_are_accepted(allowed: Path, use: str) -> None:
    with Effects(files=[allowed]).open_folder(allowed) as folder:
        for name in ("../outside", str(allowed.parent / "outside"), "up/outside", "..", ".", "", "a\0"):
            with pytest.raises(OSError, match="plain name"):
                USES[use](folder, name)


@pytest.mark.parametrize("use", ["read", "create", "append"])
def test_neither_a_link_nor_a_pipe_is_opened(allowed: Path, use: str) -> None:
    (allowed / "link").symlink_to("../outside")
    (allowed / "dangling").symlink_to("../new")
    os.mkfifo(allowed / "pipe")
    with Folder(allowed) as folder:
        for name in ("link", "dangling", "pipe"):
            with pytest.raises(OSError, match=name):
                USES[use](folder, name)
    assert not (allowed.parent / "new").exists()


def test_a_path_that_leads_out_is_not_opened(allowed: Path) -> None:
    for path in (allowed / "up", allowed / "..", allowed / "up/new"):
        with pytest.raises(OSError, match=r"'up'|'\.\.'"):
            Folder(path, make=True)
        with pytest.raises(EffectDenied):
            Effects(files=[allowed]).open_folder(path, make=True)
    with pytest.raises(EffectDenied, match="contains secrets"):
        Effects(files=[allowed], secrets=[f"{allowed}/own@db:1"]).open_folder(allowed)


def test_a_file_above_the_limit_is_an_error(allowed: Path) -> None:
    with Folder(allowed) as folder:
        assert folder.read("own", 3) == b"own"
        with pytest.raises(OSError, match="more than 2 bytes"):
            folder.read("own", 2)
