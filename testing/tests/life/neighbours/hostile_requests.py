"""Draws requests from the field types of all declared `Call`s, so that new calls are covered too."""

import importlib
import pkgutil
from functools import cache
from random import Random
from typing import Any, Final

import msgspec
from msgspec import inspect as types

from meshfold_mesh import protocol
from meshfold_mesh.protocol.call import Call

#: The size of the largest request, which still fits in a message.
REQUEST_BYTES: Final = 600_000
DEPTH: Final = 900


@cache
def declared_calls() -> tuple[Call[Any, Any], ...]:
    modules = (
        importlib.import_module(f"{protocol.__name__}.{module.name}")
        for module in pkgutil.iter_modules(protocol.__path__)
    )
    calls = {
        call.name: call for module in modules for call in vars(module).values() if isinstance(call, Call)
    }
    return tuple(calls[name] for name in sorted(calls))


class HostileRequests:
    """In each request, one field is extreme. The others are plausible, so that it passes the first checks.

    :param member: the sender, whose own routes and keys the requests name
    """

    def __init__(self, dice: Random, member: str) -> None:
        self._dice = dice
        self._member = member

    def draw(self, call: Call[Any, Any], *, extreme: bool) -> dict[str, Any]:
        request: dict[str, Any] = self._value(types.type_info(call.request), "", extreme)
        return request

    def _value(self, kind: types.Type, name: str, extreme: bool) -> Any:
        dice = self._dice
        match kind:
            case types.Metadata():
                return self._value(kind.type, name, extreme)
            case types.UnionType():
                return self._value(dice.choice(kind.types), name, extreme)
            case types.StructType() | types.NamedTupleType() | types.DataclassType():
                target = dice.choice(kind.fields) if extreme and kind.fields else None
                fields = {
                    field.encode_name: self._value(field.type, field.name, field is target)
                    for field in kind.fields
                }
                if isinstance(kind, types.NamedTupleType) or getattr(kind, "array_like", False):
                    return list(fields.values())
                sent = (
                    field for field in kind.fields if field.required or field is target or dice.random() < 0.3
                )
                return {field.encode_name: fields[field.encode_name] for field in sent}
            case types.TupleType():
                return [self._value(item, name, False) for item in kind.item_types]
            case types.CollectionType():
                return self._items(kind.item_type, name, kind.max_length, extreme)
            case types.DictType():
                keys = self._items(kind.key_type, name, kind.max_length, extreme)
                return dict.fromkeys(keys, self._value(kind.value_type, name, False))
            case types.StrType():
                if extreme:
                    return dice.choice("a.*>/\x1b") * min(
                        kind.max_length or REQUEST_BYTES, REQUEST_BYTES // 6
                    )
                return self._plausible_text(name)
            case types.BytesType():
                return dice.randbytes(
                    min(kind.max_length or REQUEST_BYTES, REQUEST_BYTES if extreme else kind.min_length or 8)
                )
            case types.IntType() | types.FloatType():
                bounds = (-(2**63) if kind.ge is None else kind.ge, 2**63 - 1 if kind.le is None else kind.le)
                return dice.choice(bounds) if extreme else max(1, bounds[0])
            case types.BoolType():
                return dice.random() < 0.5
            case types.LiteralType():
                return dice.choice(kind.values)
            case types.EnumType():
                return dice.choice(list(kind.cls))
            case types.NoneType():
                return None
            case types.AnyType() | types.RawType():
                return msgspec.Raw(b"[" * DEPTH + b"]" * DEPTH)
        raise TypeError(f"no hostile value for {name}: {kind}")

    def _items(self, kind: types.Type, name: str, max_length: int | None, extreme: bool) -> list[Any]:
        first = self._value(kind, name, False)
        if not extreme:
            return [first]
        count = min(max_length or REQUEST_BYTES, REQUEST_BYTES // (8 + len(msgspec.json.encode(first))))
        if isinstance(first, str):
            return [first.replace(".r0.", f".r{number}.") for number in range(count)]
        return [first] * count

    def _plausible_text(self, name: str) -> str:
        member = self._member
        route = f"read.logical.{member}.drawn.r0.meta"
        match name:
            case "route" | "routes" | "address" | "addresses" | "owns" | "only" | "pattern":
                return route
            case "uses" | "after":
                return f"m {route}"
            case "key" | "prefix":
                return f"app/{member}/drawn"
            case "inbox":
                return self._dice.randbytes(16).hex()
            case "op":
                return "PUT"
            case "delivery":
                return "at_least_once"
        return self._dice.choice(("office", "main", "0123456789abcdef", "ab" * 16))
