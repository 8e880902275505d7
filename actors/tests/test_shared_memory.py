"""The memory that carries large ticks to a worker process."""

import os

import pytest

from meshfold_actors.runtime.shared_memory import SharedMemory


def test_it_is_a_temporary_file_if_python_lacks_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    memory = SharedMemory()
    try:
        os.pwrite(memory.descriptor, b"tick", 0)
        assert os.pread(memory.descriptor, 4, 0) == b"tick"
    finally:
        memory.close()
