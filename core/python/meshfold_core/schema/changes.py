"""Schema evolution: the differences between a reader's schema and a writer's schema.

The comparison works on descriptors, so it needs no codec library. A reader converts automatically if every
writer value keeps its meaning: fields with defaults were added or removed (but not both), and numbers, enums,
unions and limits only widen. Descriptors may come from other nodes, so the cost of a comparison is bounded.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final

from meshfold_core.schema.codec import CODEC_ERRORS, SCALARS
from meshfold_core.schema.json_shape import LOWER_LIMITS, UPPER_LIMITS, Shape, alternatives

__all__ = ("Changes", "StepBudget", "compare")

#: The work of one comparison. A field or a value of an enum takes one step,
#: and a pair of JSON types takes `PAIR_STEPS`.
STEPS_MAX: Final = 200_000
PAIR_STEPS: Final = 15
#: The maximum number of differences of each kind that are listed.
LISTED_MAX: Final = 8
#: The numbers of protobuf's types: written, and read with the same bytes.
#: int32 and uint32 to 64 bits, and sint32 to sint64.
_PROTOBUF_WIDER: Final = ((5, 3), (13, 4), (13, 3), (17, 18))
#: The floats of Arrow and of tensors.
_FLOATS: Final = {"halffloat": "<f2", "float": "<f4", "double": "<f8"} | {
    f"float{size * 8}": f"<f{size}" for size in (2, 4, 8)
}


class StepBudget:
    """Limits the work of one comparison, of several together, or of expanding a schema.

    Each loop over a part of a descriptor is charged before it runs.
    """

    def __init__(self) -> None:
        self._left = STEPS_MAX

    @property
    def spent(self) -> int:
        """The steps that were taken."""
        return STEPS_MAX - max(0, self._left)

    def spend(self, steps: int) -> None:
        """Charge for work.

        :raises OverflowError: if the budget is used up
        """
        self._left -= steps
        if self._left < 0:
            raise OverflowError


@dataclass(slots=True)
class Changes:
    """The differences between two schemas, as human-readable phrases."""

    #: what only a mapper can convert
    breaking: list[str] = field(default_factory=list[str])
    #: another version or name
    renamed: list[str] = field(default_factory=list[str])
    #: the paths of fields with defaults
    added: list[str] = field(default_factory=list[str])
    removed: list[str] = field(default_factory=list[str])
    #: the paths of new fields without defaults. `breaking` lists them, too
    required: list[str] = field(default_factory=list[str])

    @property
    def obstacles(self) -> list[str]:
        """The reasons why the values cannot be read without `accepts`. Empty if they can."""
        reasons = [*self.renamed, *self.breaking]
        if self.added and self.removed:
            reasons.append(f"field {self.removed[0]} is removed while {self.added[0]} is added")
        return reasons

    def include(self, part: Changes, name: str = "") -> None:
        """Add the changes of a part of the value, such as a field with this name."""
        for ours, theirs in (
            (self.breaking, part.breaking),
            (self.added, part.added),
            (self.removed, part.removed),
            (self.required, part.required),
        ):
            ours += [_inside(name, phrase) for phrase in theirs[: max(0, LISTED_MAX - len(ours))]]

    def only_in_reader(self, name: str, *, required: bool) -> None:
        """Record a field that the writer does not have."""
        if required:
            self.breaking.append(f"{name} is new and has no default")
            self.required.append(name)
        else:
            self.added.append(name)

    def only_in_writer(self, name: str, *, required: bool) -> None:
        """Record a field that the reader does not have."""
        if required:
            self.breaking.append(f"{name} is removed and had no default")
        else:
            self.removed.append(name)


def _inside(name: str, phrase: str) -> str:
    """A phrase about a value itself begins with a space. One about a field begins with the field's path."""
    return name + phrase if not name or phrase.startswith(" ") else f"{name}.{phrase}"


def _retyped() -> Changes:
    return Changes([" changes its type"])


def compare(
    reader: dict[str, Any],
    writer: dict[str, Any],
    budget: StepBudget | None = None,
    *,
    omits_fields: bool = False,
) -> Changes:
    """Return the changes between two descriptors.

    A shape that is not valid, or exceeds the budget, is a breaking change.

    :param budget: None gives this comparison its own
    :param omits_fields: list a JSON field that only the writer has as `removed`, even if it has no default
    """
    changes = Changes()
    kind = reader["kind"]
    if kind != writer["kind"] and (writer["kind"], kind) != ("int", "float"):
        changes.breaking.append(f"{writer['kind']} becomes {kind}")
    elif kind in _SHAPES:
        try:
            shapes = reader.get("shape", {}), writer.get("shape", {})
            of_shapes = partial(_json, omits_fields=omits_fields) if kind == "json" else _SHAPES[kind]
            changes.include(of_shapes(*shapes, budget or StepBudget()))
        except CODEC_ERRORS:
            changes.breaking.append("its shape is not valid, or too complex to compare")
    changes.breaking = [f"the value{text}" if text[0] == " " else text for text in changes.breaking]
    if reader.get("unit") != writer.get("unit"):
        changes.breaking.append(f"the unit {writer.get('unit')} becomes {reader.get('unit')}")
    if reader["version"] != writer["version"]:
        changes.renamed.append("it is another version")
    # Only its name says what a scalar means, as in `Schema.int("ns")`.
    has_names = reader["name"] != kind or writer["name"] != writer["kind"]
    if kind in SCALARS.values() and has_names and reader["name"] != writer["name"]:
        changes.renamed.append("it has another name")
    return changes


def _spend_on(budget: StepBudget, key: str, reader: Shape, writer: Shape) -> None:
    """Charge for a pass over a list that both shapes may have."""
    budget.spend(max(1, len(reader.get(key, ())), len(writer.get(key, ()))))


class _JsonComparison:
    def __init__(self, reader: Shape, writer: Shape, budget: StepBudget, *, omits_fields: bool) -> None:
        self._omits_fields = omits_fields
        self._reader = reader
        self._writer = writer
        self._budget = budget
        #: by the identities of both parts. A pair that is being compared has no changes,
        #: which ends a recursion
        self._known: dict[tuple[int, int], Changes] = {}
        #: by the identity of a part, because any number of references can lead to it
        self._enums: dict[int, dict[str, Any]] = {}

    def of(self, reader: Shape, writer: Shape) -> Changes:
        """Each member of the writer's union is read by the member of the reader's that is most like it."""
        changes = Changes()
        offered = alternatives(reader, self._reader)
        members = alternatives(writer, self._writer)
        if not offered or not members:
            raise ValueError("an empty union")
        for written in members:
            values = self._enum(written) if "enum" in written else {}
            self._budget.spend(len(offered) * (len(values) or PAIR_STEPS))
            for text, value in values.items():
                is_allowed = any(self._allows(read, text, value) for read in offered)
                if not is_allowed and len(changes.breaking) < LISTED_MAX:
                    changes.breaking.append(f" cannot be {text:.80} any more")
            if not values:
                changes.include(min((self._member(read, written) for read in offered), key=_distance))
        return changes

    def _enum(self, shape: Shape) -> dict[str, Any]:
        """Return the values of an enum by their strings."""
        if id(shape) not in self._enums:
            self._budget.spend(len(shape["enum"]))
            self._enums[id(shape)] = {_text_of(value): value for value in shape["enum"]}
        return self._enums[id(shape)]

    def _allows(self, reader: Shape, text: str, value: Any) -> bool:
        if "enum" in reader:
            return text in self._enum(reader)
        return not reader or (len(reader) == 1 and reader.get("type") in _JSON_TYPES.get(type(value), ()))

    def _member(self, reader: Shape, writer: Shape) -> Changes:
        if not reader:
            return Changes()
        pair = id(reader), id(writer)
        if pair not in self._known:
            self._known[pair] = Changes()
            self._known[pair] = self._typed(reader, writer)
        return self._known[pair]

    def _typed(self, reader: Shape, writer: Shape) -> Changes:
        kinds = writer.get("type"), reader.get("type")
        if "enum" in reader or (kinds[0] != kinds[1] and kinds != ("integer", "number")):
            return _retyped()
        if reader.get("format") != writer.get("format") or ("properties" in reader) != (
            "properties" in writer
        ):
            return _retyped()
        if len(reader.get("prefixItems", ())) != len(writer.get("prefixItems", ())):
            return _retyped()
        changes = self._record(reader, writer) if "properties" in reader else Changes()
        changes.breaking += [f" has a narrower {rule}" for rule in _narrower(reader, writer)]
        for key in ("items", "additionalProperties"):
            if key in reader:
                changes.include(self.of(reader[key], writer.get(key, _ANY)))
        for place, item in enumerate(reader.get("prefixItems", ())):
            changes.include(self.of(item, writer["prefixItems"][place]), str(place))
        return changes

    def _record(self, reader: Shape, writer: Shape) -> Changes:
        _spend_on(self._budget, "properties", reader, writer)
        _spend_on(self._budget, "required", reader, writer)
        changes = Changes()
        needed = set(reader.get("required", ()))
        promised = set(() if self._omits_fields else writer.get("required", ()))
        for name in sorted(reader["properties"].keys() | writer["properties"].keys()):
            if name not in writer["properties"]:
                changes.only_in_reader(name, required=name in needed)
            elif name not in reader["properties"]:
                changes.only_in_writer(name, required=name in promised)
            else:
                changes.include(self.of(reader["properties"][name], writer["properties"][name]), name)
        return changes


_ANY: Final[Shape] = {}
_JSON_TYPES: Final[dict[type, tuple[str, ...]]] = {
    type(None): ("null",),
    bool: ("boolean",),
    int: ("integer", "number"),
    float: ("number",),
    str: ("string",),
}


def _text_of(value: Any) -> str:
    """Return a string that differs for values of different types, such as 1, 1.0 and True."""
    return repr(value) if type(value) in _JSON_TYPES else json.dumps(value, sort_keys=True)


def _distance(changes: Changes) -> tuple[bool, bool, int]:
    count = len(changes.breaking) + len(changes.added) + len(changes.removed)
    return bool(changes.breaking), changes == _retyped(), count


def _narrower(reader: Shape, writer: Shape) -> list[str]:
    """Return the rules of the reader that a value of the writer may break."""
    rules: list[str] = [
        rule for rule in LOWER_LIMITS if rule in reader and writer.get(rule, -_INF) < reader[rule]
    ]
    rules += [rule for rule in UPPER_LIMITS if rule in reader and writer.get(rule, _INF) > reader[rule]]
    exact = ("multipleOf", "pattern", "uniqueItems")
    return rules + [rule for rule in exact if rule in reader and writer.get(rule) != reader[rule]]


_INF: Final = float("inf")


def _json(reader: Shape, writer: Shape, budget: StepBudget, *, omits_fields: bool = False) -> Changes:
    return _JsonComparison(reader, writer, budget, omits_fields=omits_fields).of(reader, writer)


def _protobuf(reader: Shape, writer: Shape, budget: StepBudget) -> Changes:
    """Fields are matched by their numbers, and must keep their names."""
    compared: set[tuple[str, str]] = set()

    def of_types(read: str, written: str) -> Changes:
        changes = Changes()
        if (read, written) in compared:
            return changes
        compared.add((read, written))
        ours = reader["types"][read]
        theirs = writer["types"][written]
        if "enum" in ours:
            _spend_on(budget, "enum", ours, theirs)
            known = set(map(tuple, ours["enum"]))
            lost = (label for label, number in theirs["enum"] if (label, number) not in known)
            return Changes([f" cannot be {label} any more" for label in islice(lost, LISTED_MAX)])
        _spend_on(budget, "fields", ours, theirs)
        fields = {row["number"]: row for row in theirs["fields"]}
        for row in ours["fields"]:
            old = fields.pop(row["number"], None)
            if old is None:
                changes.only_in_reader(row["name"], required=row.get("required", False))
            elif row["name"] != old["name"]:
                changes.breaking.append(f"{old['name']} becomes {row['name']}")
            elif not _same_protobuf_field(row, old):
                changes.include(_retyped(), row["name"])
            elif "of" in row:
                changes.include(of_types(row["of"], old["of"]), row["name"])
        for old in fields.values():
            changes.only_in_writer(old["name"], required=old.get("required", False))
        return changes

    return of_types(reader["message"], writer["message"])


def _same_protobuf_field(reader: Shape, writer: Shape) -> bool:
    fits = reader["type"] == writer["type"] or (writer["type"], reader["type"]) in _PROTOBUF_WIDER
    return fits and all(reader.get(key) == writer.get(key) for key in ("repeated", "required", "oneof"))


def _holds(reader: Any, writer: Any) -> bool:
    """Return whether a type has every value of another one exactly.

    Numbers are spelled as in NumPy, such as `<f8`.
    """
    ours, theirs = (re.fullmatch(r"[<|]([iuf])(\d+)", str(spelling)) for spelling in (reader, writer))
    if ours is None or theirs is None or reader == writer:
        return bool(reader == writer)
    # An int fits a float or a signed int of at least twice its size.
    return int(ours[2]) > int(theirs[2]) and "uif".index(ours[1]) >= "uif".index(theirs[1])


def _numpy(reader: Shape, writer: Shape, budget: StepBudget) -> Changes:
    ours, theirs = (
        [["", shape["dtype"]]] if isinstance(shape["dtype"], str) else shape["dtype"]
        for shape in (reader, writer)
    )
    budget.spend(len(theirs))
    fits = len(ours) == len(theirs) and all(
        read[0] == written[0] and read[2:] == written[2:] and _holds(read[1], written[1])
        for read, written in zip(ours, theirs, strict=True)
    )
    return Changes() if fits and reader["shape"] == writer["shape"] else _retyped()


def _tensor(reader: Shape, writer: Shape, budget: StepBudget) -> Changes:
    """The numbers of a tensor may widen, and an axis may lose its fixed length."""
    changes = _json(reader["fields"], writer["fields"], budget)
    _spend_on(budget, "tensors", reader, writer)
    for name in sorted(reader["tensors"].keys() | writer["tensors"].keys()):
        if name not in writer["tensors"]:
            changes.only_in_reader(name or "the tensor", required=True)
        elif name not in reader["tensors"]:
            changes.only_in_writer(name or "the tensor", required=True)
        elif not _holds_tensor(reader["tensors"][name], writer["tensors"][name]):
            changes.include(_retyped(), name)
    return changes


def _holds_tensor(reader: Shape, writer: Shape) -> bool:
    axes = len(reader["shape"]) == len(writer["shape"]) and all(
        read in (None, written) for read, written in zip(reader["shape"], writer["shape"], strict=True)
    )
    return axes and _holds(_spelled(reader["dtype"]), _spelled(writer["dtype"]))


def _arrow(reader: Shape, writer: Shape, budget: StepBudget) -> Changes:
    """The default of a column that may be null is null."""
    _spend_on(budget, "fields", reader, writer)
    changes = Changes()
    columns = {row["name"]: row for row in writer["fields"]}
    for row in reader["fields"]:
        old = columns.pop(row["name"], None)
        if old is None:
            changes.only_in_reader(row["name"], required=not row["nullable"])
        elif old["nullable"] > row["nullable"] or not _holds(_spelled(row["type"]), _spelled(old["type"])):
            changes.include(_retyped(), row["name"])
    for old in columns.values():
        changes.only_in_writer(old["name"], required=not old["nullable"])
    return changes


def _spelled(name: Any) -> Any:
    if not isinstance(name, str):
        return name
    if integer := re.fullmatch(r"(u?)int(\d+)", name):
        return f"<{integer[1] or 'i'}{int(integer[2]) // 8}"
    return _FLOATS.get(name, name)


_SHAPES: Final[dict[str, Callable[[Shape, Shape, StepBudget], Changes]]] = {
    "json": _json,
    "protobuf": _protobuf,
    "numpy": _numpy,
    "tensor": _tensor,
    "arrow": _arrow,
}
