"""Symbolic links in a folder that somebody sent make no command write or pack a file elsewhere."""

import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from meshfold.consensus import Fence
from meshfold.core.errors import ConfigError, PackRejected, WiringError
from meshfold.ops.packs import Pack, build_pack
from meshfold_mesh.base.files import write_private
from meshfold_mesh.base.folders import FolderLock, state_folder
from meshfold_ops.cli.new import new_app
from meshfold_ops.cli.voter_commands import rebuild
from ops.tests.support.packing import network_source

pytestmark = pytest.mark.slow


@pytest.fixture
def precious(tmp_path: Path) -> Iterator[Path]:
    """A file of the user, which the test must leave as it is."""
    path = tmp_path / "root.key"
    path.write_text("mine")
    yield path
    assert path.read_bytes() == b"mine"


@pytest.fixture
def sent(tmp_path: Path) -> Path:
    folder = tmp_path / "sent"
    folder.mkdir()
    return folder


@pytest.mark.parametrize("target", ["root.key", "missing"])
def test_a_pack_is_not_written_through_a_link_with_its_name(sent: Path, precious: Path, target: str) -> None:
    (sent / "units-2.0.0.mfpack").symlink_to(precious.with_name(target))
    with pytest.raises(WiringError, match="symbolic link"):
        build_pack(network_source(sent), sent)
    assert not precious.with_name("missing").exists()


def test_a_pack_is_written_through_a_link_that_the_user_names(sent: Path, tmp_path: Path) -> None:
    (tmp_path / "latest").symlink_to("units.mfpack")
    build_pack(network_source(sent), tmp_path / "latest")
    assert Pack.inspect(tmp_path / "units.mfpack").id == "units@2.0.0"


@pytest.mark.parametrize("name", ["pack.toml", "scale.toml"])
def test_a_pack_is_built_only_from_regular_files_inside_its_folder(
    sent: Path, tmp_path: Path, name: str
) -> None:
    path = network_source(sent) / name
    outside = path.rename(tmp_path / name)
    path.symlink_to(outside)
    with pytest.raises(PackRejected, match="outside"):
        build_pack(sent, sent)
    path.unlink()
    os.mkfifo(path)
    with pytest.raises(PackRejected, match="regular file"):
        build_pack(sent, sent)
    path.unlink()
    path.symlink_to(outside.rename(sent / "inside"))
    (tmp_path / "shortcut").symlink_to(sent)
    assert build_pack(tmp_path / "shortcut", sent).exists()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"scale.toml"', '"../scale.toml"'),
        ('"scale.toml"', '"{outside}/scale.toml"'),
        ('"scale.toml"', '"up/scale.toml"'),
        ('"units"', '"../units"'),
        ('"2.0.0"', '"2.0.0/../../units"'),
    ],
)
def test_pack_toml_cannot_name_a_path_outside_its_folder(
    sent: Path, tmp_path: Path, old: str, new: str
) -> None:
    network_source(tmp_path)
    recipe = network_source(sent) / "pack.toml"
    recipe.write_text(recipe.read_text().replace(old, new.format(outside=tmp_path)))
    (sent / "up").symlink_to("..")
    with pytest.raises((PackRejected, WiringError)):
        build_pack(sent, sent)


@pytest.mark.parametrize("plant", [Path.symlink_to, Path.hardlink_to])
def test_a_secret_is_not_written_through_a_link_with_its_temporary_name(
    sent: Path, precious: Path, plant: Callable[[Path, Path], None]
) -> None:
    plant(sent / "token.new", precious)
    write_private(sent / "token", b"secret")
    assert (sent / "token").read_bytes() == b"secret"
    assert (sent / "token").lstat().st_mode == stat.S_IFREG | 0o600


def test_a_fence_is_not_written_through_a_link_with_its_temporary_name(sent: Path, precious: Path) -> None:
    (sent / "valve.new").symlink_to(precious)
    Fence(sent / "valve")._write({"line-7": 1})
    assert not (sent / "valve").is_symlink()


def test_a_new_app_is_not_written_through_a_link(sent: Path, tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (sent / "app").symlink_to(tmp_path / "empty")
    with pytest.raises(ConfigError, match="symbolic link"):
        new_app(sent / "app")


@pytest.mark.parametrize("name", ["marks.json", "server", "nodes/hub/audit.log"])
@pytest.mark.parametrize("use", [state_folder, lambda path: FolderLock(path, "mesh").acquire(), rebuild])
def test_a_state_folder_with_a_link_that_leads_out_of_it_is_refused(
    sent: Path, precious: Path, name: str, use: Callable[[Path], object]
) -> None:
    (sent / "context.json").touch()
    (sent / name).parent.mkdir(parents=True, exist_ok=True)
    (sent / name).symlink_to(precious)
    with pytest.raises(ConfigError, match=f"{name} is a symbolic link"):
        use(sent)


def test_a_state_folder_may_be_a_link_and_keep_links_to_contexts(sent: Path, tmp_path: Path) -> None:
    (sent / "contexts").mkdir()
    (sent / "contexts" / "plant-7.json").symlink_to(tmp_path / "before-the-move" / "context.json")
    (sent / "context.json").symlink_to("inside")
    (tmp_path / "shortcut").symlink_to(sent)
    assert state_folder(tmp_path / "shortcut")
