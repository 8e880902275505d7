"""Which mesh a command means where several run on one machine."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from meshfold.core.errors import ConfigError
from meshfold_mesh.member.context import Context


def running(
    folder: Path, name: str, cluster: bytes, authority: Path | None = None, created_ns: int = 1
) -> Context:
    folder.mkdir()
    context = Context(name, cluster, "nats://127.0.0.1:4222", folder, authority, (), os.getpid(), created_ns)
    context.save(link=False)
    links = Path(os.environ["MESHFOLD_CONTEXTS"])
    links.mkdir(exist_ok=True)
    (links / f"{folder.name}.json").symlink_to(context.path)
    return context


def test_two_meshes_are_an_error_that_lists_both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "links"))
    first = running(tmp_path / "a", "local", b"a" * 16)
    assert Context.load() == first
    second = running(tmp_path / "b", "local", b"b" * 16)
    for which in (None, "local"):
        with pytest.raises(ConfigError, match="2 meshes run on this machine") as told:
            Context.load(which)
        assert str(first.path) in str(told.value) and str(second.path) in str(told.value)
    assert Context.load(second.path) == second


def test_two_nodes_of_one_mesh_are_no_choice_to_make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "links"))
    nodes = [running(tmp_path / name, "plant", b"p" * 16) for name in ("a", "b")]
    assert Context.load() in nodes


def test_nodes_of_one_mesh_count_once_and_the_issuer_is_chosen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "links"))
    hub = running(tmp_path / "hub", "plant", b"p" * 16, tmp_path / "hub" / "authority")
    running(tmp_path / "edge", "plant", b"p" * 16, created_ns=2)
    assert Context.load() == hub
    running(tmp_path / "other", "line", b"o" * 16, created_ns=3)
    with pytest.raises(ConfigError, match="2 meshes run on this machine") as told:
        Context.load()
    assert str(hub.path) in str(told.value)
    assert "edge" not in str(told.value)


def test_two_nodes_of_one_folder_can_save_its_context_at_the_same_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = Context("plant", bytes(16), "nats://127.0.0.1:4222", tmp_path, None, (), os.getpid())
    saved = context.save(link=False).read_bytes()
    both_have_written = threading.Barrier(2, timeout=30)
    monkeypatch.setattr(os, "fsync", lambda descriptor: both_have_written.wait())
    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(lambda _: context.save(link=False).read_bytes(), range(2))) == [saved] * 2
    assert not list(tmp_path.glob("*.new"))
