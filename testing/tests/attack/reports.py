"""Draws progress reports. Their types are read from the engine's source, so new ones are covered."""

import re
from functools import cache
from pathlib import Path
from random import Random
from typing import Final

import meshfold as mf
from meshfold.core.errors import DecodeError
from meshfold_native import push_progress
from testing.tests.attack.records import Records, drawn_time_ns

_SOURCES: Final = Path(__file__).parents[3] / "core" / "src"
_FILES: Final = ("progress.rs", "gap.rs", "outage.rs")
_ALIASES: Final = {"FullKey": "Option<Arc<str>>"}
_ANY: Final = mf.route("any/test/route", int)


@cache
def _declarations() -> dict[str, tuple[str, list[str]]]:
    """Return for each type whether it is a `struct` or an `enum`, and its fields or variants."""
    text = re.sub("//.*", "", "".join((_SOURCES / name).read_text() for name in _FILES))
    found = re.findall(r"^pub (struct|enum) (\w+) \{(.*?)^\}", text, re.DOTALL | re.MULTILINE)
    return {name: (kind, _split(body)) for kind, name, body in found}


def _split(text: str) -> list[str]:
    """Split at the commas outside of brackets."""
    parts, depth = [""], 0
    for character in text:
        depth += (character in "({<") - (character in ")}>")
        if character == "," and not depth:
            parts.append("")
        else:
            parts[-1] += character
    return [part.strip() for part in parts if part.strip()]


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number % 128 + 128]) + _varint(number // 128)


def kinds_of_news() -> list[str]:
    """Return the names of the kinds of entries, in the order of their numbers."""
    return [re.split(r"\W", variant)[0] for variant in _declarations()["News"][1]]


class Reports:
    """Encodes as postcard does."""

    def __init__(self, dice: Random, records: Records) -> None:
        self._dice = dice
        self._records = records

    def draw(self, kinds: list[str]) -> bytes:
        """Return a report that the engine accepts, with an entry of each kind that a producer may state."""
        entries = [entry for kind in kinds if (entry := self.entry(kind))]
        return self._value("u16") + _varint(len(entries)) + b"".join(entries)

    def entry(self, kind: str) -> bytes:
        """Return an entry of a kind, or nothing if the engine accepts none."""
        variant = kinds_of_news().index(kind)
        with mf.Graph() as graph:
            for _ in range(100):
                entry = self._value("u64") + self._value("u64") + self._variant("News", variant)
                try:
                    push_progress(graph, _ANY, b"\0\1" + entry, bytes(8), bytes(8))
                except DecodeError:
                    continue
                return entry
        return b""

    def _variant(self, name: str, number: int) -> bytes:
        fields = re.sub(r"^\w+\s*", "", _declarations()[name][1][number])[1:-1]
        return _varint(number) + self._fields(_split(fields))

    def _fields(self, fields: list[str]) -> bytes:
        encoded = (field for field in fields if not field.startswith("#[serde(skip)]"))
        return b"".join(self._value(field.rpartition(": ")[2]) for field in encoded)

    def _value(self, kind: str) -> bytes:
        dice = self._dice
        match kind := _ALIASES.get(kind, kind):
            case "bool":
                return bytes([dice.randrange(2)])
            case "u16":
                return _varint(dice.choice((0, 0, 1, 2**16 - 1)))
            case "u64":
                return _varint(dice.choice((0, 0, 0, 1, 7, dice.getrandbits(64), 2**64 - 1)))
            case "i64":
                time_ns = drawn_time_ns(dice)
                return _varint(2 * time_ns if time_ns >= 0 else -2 * time_ns - 1)
            case "Tag":
                real = dice.choice([tag for tag in self._records.known(bytes) if len(tag) == 8])
                return dice.choice((real, real, dice.randbytes(8), bytes(8), b"\xff" * 8))
            case "Arc<str>":
                text: bytes = dice.choice(self._records.known(str)).encode()
                return _varint(len(text)) + text
        if kind.startswith("Option<"):
            return b"\0" if dice.random() < 0.3 else b"\1" + self._value(kind[7:-1])
        if kind.startswith("Box<"):
            return self._value(kind[4:-1])
        form, parts = _declarations()[kind]
        return self._fields(parts) if form == "struct" else self._variant(kind, dice.randrange(len(parts)))
