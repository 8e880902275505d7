"""Fixtures for the tests that render."""

import pytest


@pytest.fixture
def no_antialiasing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each pixel show only its own point of the scene."""
    monkeypatch.setenv("PYGFX_DEFAULT_PPAA", "none")
