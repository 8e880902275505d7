"""The expressions that replace those of h11."""

import importlib
import itertools
import re
import sys
import time
from types import SimpleNamespace

import pytest

from meshfold_core.http_parsing import make_h11_linear


@pytest.mark.parametrize(
    ("name", "start", "invalid_end"), [("header_field", b"a:", b"\0"), ("chunk_header", b"1;", b"\nx\r\n")]
)
def test_h11_accepts_the_same_lines_in_one_pass(name: str, start: bytes, invalid_end: bytes) -> None:
    make_h11_linear()
    original = re.compile(getattr(importlib.import_module("h11._abnf"), name).encode())
    replaced = getattr(importlib.import_module("h11._readers"), f"{name}_re")
    assert replaced.pattern != original.pattern, "this version of h11 has another expression"

    def parsed(pattern: re.Pattern[bytes], line: bytes) -> object:
        match = pattern.fullmatch(line)
        return match and {group: text for group, text in match.groupdict().items() if group != "chunk_ext"}

    for parts in itertools.product((b"", b" ", b"\t", b"a", b":", b";", b"\0", b"\r\n"), repeat=4):
        line = start[:1] + b"".join(parts)
        assert parsed(replaced, line) == parsed(original, line), line

    # The original takes a thousand times as long.
    began_s = time.thread_time()
    assert replaced.fullmatch(start + b" " * 100_000 + invalid_end) is None
    assert time.thread_time() - began_s < 1


@pytest.mark.parametrize("readers", [None, SimpleNamespace(), SimpleNamespace(header_field_re=len)])
def test_a_version_of_h11_without_these_expressions_is_left_alone(
    monkeypatch: pytest.MonkeyPatch, readers: object
) -> None:
    monkeypatch.setitem(sys.modules, "h11._readers", readers)
    before = repr(readers)
    make_h11_linear.__wrapped__()
    assert repr(readers) == before
