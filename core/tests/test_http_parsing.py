"""The expressions that replace those of h11."""

from __future__ import annotations

import importlib
import itertools
import re
import time

import pytest

from meshfold_core.http_parsing import make_h11_linear


@pytest.mark.parametrize(
    ("name", "start", "invalid_end"), [("header_field", b"a:", b"\0"), ("chunk_header", b"1;", b"\nx\r\n")]
)
def test_h11_accepts_the_same_lines_in_one_pass(name: str, start: bytes, invalid_end: bytes) -> None:
    make_h11_linear()
    original = re.compile(getattr(importlib.import_module("h11._abnf"), name).encode())
    replaced = getattr(importlib.import_module("h11._readers"), f"{name}_re")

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
