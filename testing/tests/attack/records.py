"""Draws well-formed records from their declared types, with the values that real records have had."""

import contextlib
import dataclasses
import re
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from functools import cache
from random import Random
from typing import Any, Final, TypeGuard

import msgspec
from msgspec import inspect as types

from meshfold_core.errors import MeshfoldError
from meshfold_core.record_codec import NEWEST_LEVEL, VersionedCodec

S: Final = 10**9
#: The values that are kept for each name of a field, and the records for each codec.
KEPT: Final = 24
ATTEMPTS: Final = 50
DEPTH_MAX: Final = 6
#: The probabilities that a field of a real record is changed. They double in a nested record.
CHANGES: Final = (0.05, 0.15, 0.3)
_RECORDS: Final = (types.StructType, types.NamedTupleType, types.DataclassType)
_type_info: Final[Callable[[Any], types.Type]] = cache(types.type_info)


def drawn_time_ns(dice: Random) -> int:
    """Return a time near the present, far from it, or at the limits."""
    now_ns = time.time_ns()
    near = now_ns + dice.randint(-60 * S, 59 * S)
    far = now_ns + dice.choice((-1, 1)) * dice.choice((3600, 9 * 86_400, 10**9)) * S
    return dice.choice((near, near, near, now_ns, far, 0, -(2**63), 2**63 - 2, 2**63 - 1))


class Records:
    """It knows more than an attacker would: the records of all parties, before they are encrypted."""

    def __init__(self, dice: Random) -> None:
        self._dice = dice
        #: the keys of both end with whether the attacker has sent the value
        self._samples = defaultdict[tuple[str, bool], deque[Any]](lambda: deque(maxlen=KEPT))
        self._values = defaultdict[tuple[str, type, bool], list[Any]](list)
        #: for fields of bytes that contain another record
        self._encoded: dict[bytes, tuple[VersionedCodec[Any], Any]] = {}

    def learn(self, codec: VersionedCodec[Any], record: Any, data: bytes, *, is_own: bool) -> None:
        """Remember a real record, and the values of its fields."""
        if data not in self._encoded:
            self._encoded[data] = codec, record
            self._samples[codec.name, is_own].append(record)
            for name, value in _leaves("", record):
                self.add(name, value, is_own=is_own)

    def add(self, name: str, value: object, *, is_own: bool = False) -> None:
        """Remember a value of the fields with a name. All fields may get those of the empty name."""
        known = self._values[name, type(value), is_own]
        if value not in known:
            known.append(value)
            if name and len(known) > KEPT:
                known.pop(self._dice.randrange(KEPT))

    def known(self, kind: type) -> list[Any]:
        """Return the real names or ids of all objects."""
        return self._values["", kind, False] + self._values["", kind, True]

    def draw(self, codec: VersionedCodec[Any], real: Any = None, depth: int = 0) -> Any:
        """Return a record that the codec accepts: a new one, or a real one with some other fields."""
        kind = _type_info(codec.shape)
        for _ in range(ATTEMPTS):
            samples = self._samples[codec.name, self._dice.random() < 0.6] or self._samples[codec.name, False]
            sample = self._dice.choice(samples) if real is None and samples else real
            try:
                is_new = sample is None or (real is None and self._dice.random() < 0.2)
                record = self._new(kind, "", 0) if is_new else self._changed(kind, "", sample, depth)
                return codec.decode(encode(codec, record))
            except ValueError, TypeError, OverflowError, MeshfoldError:
                # It violates a constraint that the type does not declare.
                continue
        assert real is not None, f"no well-formed {codec.name} was drawn"
        return real

    def variants(self, codec: VersionedCodec[Any], real: Any) -> Iterator[bytes]:
        """Yield a real record with another value in one field, for each field. They are encoded."""
        kind = _type_info(codec.shape)
        assert isinstance(kind, types.StructType)
        for field in kind.fields:
            with contextlib.suppress(ValueError, TypeError, OverflowError):
                value = self._new(field.type, field.name, 1)
                yield encode(codec, msgspec.structs.replace(real, **{field.name: value}))

    def size(self, codec: VersionedCodec[Any]) -> int:
        """Return how many fields of a record and its nested ones the attacker has used."""
        leaves = [leaf for sample in self._samples[codec.name, True] for leaf in _leaves("", sample)]
        nested = [self._encoded[value][1] for _, value in leaves if self._is_encoded(value)]
        return 1 + len({name for name, _ in (*leaves, *_leaves("", nested))})

    def _is_encoded(self, value: object) -> TypeGuard[bytes]:
        return isinstance(value, bytes) and value in self._encoded

    def changed_bytes(self, data: bytes, depth: int = 0) -> bytes:
        """Return an encoded record with some other fields. Other bytes stay as they are."""
        if (known := self._encoded.get(data)) is None:
            return data
        codec, record = known[0], self.draw(*known, depth)
        self._encoded[data := encode(codec, record)] = codec, record
        return data

    def _changed(self, kind: types.Type, name: str, value: Any, depth: int) -> Any:
        dice = self._dice
        if isinstance(kind, types.Metadata):
            return self._changed(kind.type, name, value, depth)
        if isinstance(kind, types.UnionType):
            kind = next((case for case in kind.types if getattr(case, "cls", None) is type(value)), kind)
        if isinstance(kind, _RECORDS) and kind.fields:
            fields = {field.name: getattr(value, field.name) for field in kind.fields}
            rate = dice.choice(CHANGES) * (2 if depth else 1)
            chosen = [
                field
                for field in kind.fields
                if dice.random() < (0.8 if self._is_encoded(fields[field.name]) else rate)
            ]
            for field in chosen or [dice.choice(kind.fields)]:
                fields[field.name] = self._changed(field.type, field.name, fields[field.name], depth + 1)
            return kind.cls(**fields)
        if self._is_encoded(value) and dice.random() < 0.9:
            return self.changed_bytes(value, depth)
        if isinstance(kind, types.ListType) and value and dice.random() < 0.5:
            return [*value, self._changed(kind.item_type, name, dice.choice(value), depth + 1)]
        return self._new(kind, name, depth)

    def _new(self, kind: types.Type, name: str, depth: int) -> Any:
        dice = self._dice
        match kind:
            case types.Metadata():
                return self._new(kind.type, name, depth)
            case types.UnionType():
                return self._new(dice.choice(kind.types), name, depth)
            case types.StructType() | types.NamedTupleType() | types.DataclassType():
                fields = [field for field in kind.fields if field.required or dice.random() < 0.4]
                return kind.cls(**{one.name: self._new(one.type, one.name, depth + 1) for one in fields})
            case types.TupleType():
                return tuple(self._new(item, name, depth + 1) for item in kind.item_types)
            case types.CollectionType():
                return [self._new(kind.item_type, name, depth + 1) for _ in self._places(kind, depth)]
            case types.DictType():
                keys = [self._new(kind.key_type, name, depth + 1) for _ in self._places(kind, depth)]
                return {key: self._new(kind.value_type, name, depth + 1) for key in keys}
            case types.StrType():
                words = [
                    "x",
                    dice.randbytes(8).hex(),
                    dice.randbytes(16).hex(),
                    self._matching(kind.pattern or ""),
                ]
                return self._name(kind, str, name, words)
            case types.BytesType() | types.MemoryViewType():
                invented = dice.randbytes(kind.min_length or min(kind.max_length or 8, 8))
                data = self._name(kind, bytes, name, [invented])
                return self.changed_bytes(data, depth) if depth < DEPTH_MAX else data
            case types.IntType():
                return self._number(name, kind.ge, kind.le)
            case types.FloatType():
                return float(self._number(name, kind.ge, kind.le))
            case types.BoolType():
                return dice.random() < 0.5
            case types.LiteralType():
                return dice.choice(kind.values)
            case types.EnumType():
                return dice.choice(list(kind.cls))
            case types.NoneType():
                return None
            case types.AnyType() | types.CustomType():
                return dice.choice((None, 1, "x", [], {}))
            case types.RawType():
                return msgspec.Raw(b"1")
        raise AssertionError(f"no value for {name}: {kind}")

    def _matching(self, pattern: str) -> str:
        """Return a match of a pattern that consists of alternatives, repeated sets and literal characters."""
        text = re.sub(
            r"\((?:\?:)?([^()]*)\)\??", lambda group: self._dice.choice(group[1].split("|")), pattern
        )
        text = re.sub(
            r"\[(.)[^]]*\](?:\{(\d+)[,\d]*\}|[*+?])?", lambda found: found[1] * int(found[2] or 1), text
        )
        return re.sub(r"\\[AZ]?|[$^]", "", text)

    def _places(self, kind: types.CollectionType | types.DictType, depth: int) -> range:
        count = self._dice.choice((0, 1, 1, 2, 5)) if depth < DEPTH_MAX else 0
        return range(max(kind.min_length or 0, min(count, kind.max_length or count)))

    def _name(self, kind: Any, cls: type, name: str, invented: list[Any]) -> Any:
        """Return a value that this field has had, or the name of any object, or else an invented one."""
        dice = self._dice
        is_own = dice.random() < 0.5
        pools = [self._values[name, cls, is_own], self._values[name, cls, not is_own], self.known(cls)]
        pools.append(invented)
        pattern = getattr(kind, "pattern", None)
        for pool in pools[dice.choices((0, 2, 3), (7, 2, 1))[0] :]:
            fitting = [
                value
                for value in pool
                if (kind.min_length or 0) <= len(value) <= (kind.max_length or len(value))
                and (pattern is None or re.search(pattern, value))
            ]
            if fitting:
                return dice.choice(fitting)
        raise ValueError(f"no value fits {name}")

    def _number(self, name: str, least: float | None, most: float | None) -> int:
        dice = self._dice
        real = dice.choice(self._values[name, int, False] + self._values[name, int, True] or [1])
        time_ns = drawn_time_ns(dice)
        is_time = name.endswith(("_ns", "_ms"))
        times = (time_ns // 10**6 if name.endswith("_ms") else time_ns,) * (5 if is_time else 1)
        number = dice.choice((real, real, real + 1, 0, 1, 2**62, 2**63 - 1, *times))
        lowest = -(2**63) if least is None else least
        return int(max(lowest, min(number, 2**63 - 1 if most is None else most)))


def encode(codec: VersionedCodec[Any], record: Any, _encode: Any = VersionedCodec.encode) -> bytes:
    """Encode a record, bypassing the hook by which an attacker sees and changes records."""
    data: bytes = _encode(codec, record, NEWEST_LEVEL)
    return data


def _leaves(name: str, value: Any) -> Iterator[tuple[str, object]]:
    """Yield the strings, bytes and integers in a value, each with the name of its field."""
    names: Any = getattr(value, "__struct_fields__", None) or getattr(value, "_fields", None)
    if dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
    if names:
        for field in names:
            yield from _leaves(field, getattr(value, field))
    elif isinstance(value, list | tuple | dict):
        for item in value.items() if isinstance(value, dict) else value:
            yield from _leaves(name, item)
    elif name and type(value) in (str, bytes, int):
        yield name, value
