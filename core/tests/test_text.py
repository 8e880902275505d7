"""Users' files are decoded and parsed in one way, and an error names its line."""

import pytest

from meshfold_core.text import NotText, decode_text, encodable
from meshfold_core.toml import NotToml, parse_toml


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_wins_over_the_stated_encoding(encoding):
    assert decode_text("\ufeffm³".encode(encoding), "cp850") == "m³"


@pytest.mark.parametrize(
    ("data", "error"),
    [
        ("a\nm³".encode("cp1252"), "line 2 is not UTF-8 text"),
        ("a\nb\nc".encode("utf-16")[:-1], "line 3 is not UTF-16-LE text"),
    ],
)
def test_no_code_page_is_guessed(data, error):
    with pytest.raises(NotText, match=error):
        decode_text(data)


@pytest.mark.parametrize("text", ["a." * 12_000 + "a = 1", "a = " + "[" * 100_000], ids=["key", "array"])
def test_deep_toml_is_refused(text):
    with pytest.raises(NotToml, match="nested too deeply"):
        parse_toml(text)


def test_any_text_becomes_encodable_within_its_limit() -> None:
    assert encodable("20 °C in k\udce4ln") == r"20 °C in k\udce4ln"
    assert encodable("k\udce4ln", 3) == r"k\u"
