"""An `OffsetTable` behaves as a dict, and knows all keys in which two of its versions differ."""

import random
from itertools import product

import pytest

from meshfold_mesh.durable import offset_table
from meshfold_mesh.durable.offset_table import OffsetTable, TableVersion, changed_keys, keys_by_prefix

KEYS = [bytes(pair) for pair in product(b"abc", b"123")]


def change(table: dict[bytes, int], kind: int, key: bytes, value: int) -> object:
    match kind:
        case 0:
            return table.pop(key, None)
        case 1:
            return table.setdefault(key, value)
        case 2:
            return table.popitem() if table else None
        case 3:
            table |= {key: value}
        case 4 if value % 10 == 0:
            table.clear()
        case _:
            table[key] = value
    return None


def test_tables_and_their_copies_agree_with_dictionaries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offset_table, "JOURNAL_EXTRA", 10)
    chance = random.Random(0)
    tables = [(OffsetTable[bytes, int]({}), dict[bytes, int]())]
    versions: list[tuple[TableVersion, dict[bytes, int]]] = []
    compared = 0
    for step in range(3000):
        table, model = chance.choice(tables)
        arguments = chance.randrange(8), chance.choice(KEYS), step
        assert change(table, *arguments) == change(model, *arguments)
        assert list(table.items()) == list(model.items())
        groups = {key[:1]: [other for other in model if other[0] == key[0]] for key in model}
        assert {prefix: list(keys) for prefix, keys in keys_by_prefix(table, 1).items()} == groups
        if chance.random() < 0.2:
            tables = [tables[0], tables[-1], (table.copy(), model.copy())]
        version = table.version()
        assert len(version.journal) <= 4 * len(KEYS) + 11
        for earlier, content in versions[-5:]:
            if (keys := changed_keys(earlier, version)) is not None:
                compared += 1
                assert {key for key in KEYS if content.get(key) != model.get(key)} <= set(keys)
        versions.append((version, model.copy()))
    assert compared > 3000


def test_unchanged_keys_are_not_listed() -> None:
    table = OffsetTable(dict.fromkeys(KEYS, 0))
    before = table.version()
    for key in (b"a1", b"b2", b"a1"):
        table[key] += 1
    assert changed_keys(before, table.copy().version()) == [b"b2", b"a1"]
