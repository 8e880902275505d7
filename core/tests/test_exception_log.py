"""The log of exceptions is bounded, and keeps neither values nor secrets."""

import gc
import weakref

import pytest

from meshfold.core import Schema, route
from meshfold_core.concurrency.exception_log import KINDS_MAX, TRACEBACK_CHARS_MAX, ExceptionLog
from meshfold_core.ports.connectors import Setup

pytestmark = pytest.mark.slow


def raised(error: BaseException) -> BaseException:
    try:
        raise error
    except BaseException as caught:  # noqa: BLE001 - the test wants its traceback
        return caught


def test_exceptions_of_one_kind_are_counted_and_the_oldest_kind_makes_room() -> None:
    log = ExceptionLog()
    for number in range(1000):
        log.record("save", raised(KeyError(number)), now_s=number / 100)
    (noted,) = log.newest_first()
    assert (noted.count, noted.raised_s, noted.text) == (1000, 9.99, "KeyError: 900")
    assert "in raised" in noted.traceback and noted.traceback.endswith("KeyError: 900")
    for number in range(KINDS_MAX):
        log.record(f"handler {number}", raised(OSError()), now_s=20)
    assert [noted.source for noted in log.newest_first()][::-1] == [f"handler {n}" for n in range(KINDS_MAX)]
    assert log.count == 1000 + KINDS_MAX


def test_a_long_message_leaves_room_for_the_frames_and_no_value_stays_alive() -> None:
    class Refused(Exception):
        pass

    log = ExceptionLog()
    error = raised(Refused("\ud800" + "x" * 10**6))
    log.record("save", error, now_s=0)
    (noted,) = log.newest_first()
    assert "in raised" in noted.traceback and len(noted.traceback.encode()) < TRACEBACK_CHARS_MAX
    alive = weakref.ref(error)
    del error
    gc.collect()
    assert alive() is None


def test_secrets_are_removed_from_causes_and_groups_and_before_the_text_is_cut() -> None:
    setup = Setup("rows", "client", route("edge", "line", "rows", schema=Schema.int()))
    key = setup.reveal("first-line-of-key\nsecond-line-of-key")
    error = ExceptionGroup("login", [ValueError(f"bad key {key}")])
    error.__cause__ = raised(OSError("x" * 580 + key))
    log = ExceptionLog()
    log.record("the sink rows", raised(error), 0, setup.redact)
    (noted,) = log.newest_first()
    assert "bad key REDACTED" in noted.traceback
    assert "first-" not in noted.traceback and "second-" not in noted.traceback
