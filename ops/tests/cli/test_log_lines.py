"""Text of other nodes in log lines."""

import io
import logging
import re
from pathlib import Path

import pytest

from meshfold_core.logs import get_logger
from meshfold_ops.cli.support import configure_logs, say

HOSTILE = "\x1b]52;c;ZWNobyBoaQo=\x07\x9b2J\u202e\r\n2026-01-01 00:00:00,000 INFO forged"


def log_hostile(logger: logging.Logger) -> None:
    try:
        raise ValueError(HOSTILE)
    except ValueError as error:
        logger.warning("edge said: %s", error, exc_info=error)


def assert_harmless(text: str) -> None:
    first, *traceback = text.splitlines()
    assert first.endswith(r"\r\n2026-01-01 00:00:00,000 INFO forged")
    assert any("ValueError" in line for line in traceback)
    assert all(line.startswith("  ") for line in traceback)
    assert text.replace("\n", "").isprintable()


def test_every_logger_escapes_messages_and_tracebacks(monkeypatch: pytest.MonkeyPatch) -> None:
    logger = get_logger("meshfold.mesh")
    written = io.StringIO()
    monkeypatch.setattr(logger, "handlers", [logging.StreamHandler(written)])
    monkeypatch.setattr(logger, "propagate", False)
    log_hostile(logger)
    assert_harmless(written.getvalue())

    # A filter belongs to the name of a logger, and its children do not inherit it.
    source = "".join(path.read_text() for path in Path(__file__).parents[3].glob("*/python/**/*.py"))
    escaped = set(re.findall(r'get_logger\((".+?")\)', source))
    assert set(re.findall(r"getLogger\(([^)]+)\)", source)) <= escaped | {"name"}


def test_commands_escape_the_logs_of_apps_and_their_own_notes(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    root = logging.getLogger()
    monkeypatch.setattr(root, "handlers", [])
    monkeypatch.setattr(root, "level", root.level)
    configure_logs(None, None)
    log_hostile(logging.getLogger("app"))
    assert_harmless(capsys.readouterr().err)
    say(HOSTILE)
    assert capsys.readouterr().err.removesuffix("\n").isprintable()
