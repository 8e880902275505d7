"""Fixtures that run `meshfold up`."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from integration.up_process import Up, wait_until


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Callable[..., Up]]:
    """A function that starts `meshfold up` with arguments. The process is stopped after the test."""
    started: list[Up] = []

    def start(*arguments: str) -> Up:
        process = Up(tmp_path, *arguments)
        started.append(process)
        return process

    yield start
    for process in started:
        process.stop()


@pytest.fixture
def until() -> Callable[[Callable[[], Any], str], Any]:
    """The function `wait_until`."""
    return wait_until
