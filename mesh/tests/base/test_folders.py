"""Whose a state directory has to be: what another local user prepared is refused."""

import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from meshfold.core.errors import ConfigError
from meshfold_mesh.base import folders
from meshfold_mesh.base.folders import state_folder

#: No user of this machine.
STRANGER = 54_321


@pytest.fixture
def owned_by(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Let paths belong to a stranger, whoever runs the tests."""

    def give(*paths: Path) -> None:
        true = folders.is_trusted
        inodes = {path.lstat().st_ino for path in paths}
        monkeypatch.setattr(folders, "is_trusted", lambda found: found.st_ino not in inodes and true(found))

    return give


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_folder_or_anything_in_it_that_another_user_made_is_refused(tmp_path: Path) -> None:
    for name in ("folder", "file", "link"):
        (tmp_path / name).mkdir()
    (tmp_path / "file" / "context.json").touch()
    (tmp_path / "link" / "authority").symlink_to("nothing")
    for path in (tmp_path / "folder", tmp_path / "file/context.json", tmp_path / "link/authority"):
        assert state_folder(tmp_path / path.relative_to(tmp_path).parts[0])
        os.chown(path, STRANGER, STRANGER, follow_symlinks=False)
        with pytest.raises(ConfigError, match=str(STRANGER)):
            state_folder(tmp_path / path.relative_to(tmp_path).parts[0])


def test_a_file_system_that_gives_everything_to_one_user_may_hold_state(
    tmp_path: Path, owned_by: Callable[..., None]
) -> None:
    (tmp_path / "context.json").touch()
    # Nobody but this user owns what this user makes there: as on a network mount that maps all users to one.
    owned_by(tmp_path, tmp_path / "context.json")
    assert state_folder(tmp_path) == tmp_path


def test_a_folder_that_everybody_may_write_in_is_closed_to_others(tmp_path: Path) -> None:
    folder = tmp_path / "open"
    folder.mkdir()
    folder.chmod(0o777)
    state_folder(folder)
    assert stat.S_IMODE(folder.stat().st_mode) == 0o775
