"""A checkpoint restores the state of a Python function with the same values and types."""

import collections
import contextlib
import datetime
import enum
import math
import sys
import types
from collections.abc import Callable
from dataclasses import InitVar, dataclass, field, make_dataclass
from decimal import Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any, NamedTuple, Self
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import numpy as np
import pydantic
import pytest

from meshfold.core import Graph, Schema, WiringError, restore_checkpoint, route, save_checkpoint
from meshfold.core.stores import Keyspace
from meshfold_core.operators.saved_state import load_state, save_state

IN = route("check", "state", "in", schema=Schema.float())


class Mode(enum.Enum):
    IDLE = "idle"


class Fault(enum.IntFlag):
    HOT = 1
    WET = 2


class Place(NamedTuple):
    x: float
    y: float


class Seen(msgspec.Struct, frozen=True):
    times: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Sums:
    total: int = 0
    highest: float = -math.inf
    seen: list[Any] = field(default_factory=list)
    doubled: float = field(init=False, default=0.0)


BERLIN = ZoneInfo("Europe/Berlin")
STATES: list[Any] = [
    None,
    1.5,
    math.inf,
    -math.inf,
    -0.0,
    2**63 - 1,
    -(2**63) - 1,
    10**5000,
    b"\xff",
    bytearray(b"a"),
    1 - 2j,
    (),
    [(1, 2.0), [3]],
    {1: "int", "1": "text", (1, 2): {3.5}},
    frozenset({1, "a"}),
    collections.deque([1, 2], maxlen=2),
    collections.Counter("abca"),
    collections.OrderedDict(b=1, a=2),
    collections.defaultdict(list, a=[1]),
    Decimal("1.10"),
    Fraction(1, 3),
    UUID(int=7),
    datetime.date(2024, 2, 29),
    datetime.datetime(2024, 10, 27, 2, 30, tzinfo=BERLIN, fold=1),
    datetime.datetime(2024, 1, 1, tzinfo=datetime.timezone(datetime.timedelta(hours=2))),
    datetime.time(1, 2, 3, 4),
    datetime.timedelta(days=-1, microseconds=1),
    Mode.IDLE,
    [Fault.HOT, Fault.HOT | Fault.WET, Fault(0), Fault(8), Fault(9)],
    [Place(1.0, math.inf)],
    [Seen((1, 2))],
    {"a": Sums(1, 2.5, [(1, 2)])},
    np.float32(0.1),
    np.datetime64("2024-01-01"),
]


@pytest.mark.parametrize("state", STATES, ids=lambda state: type(state).__name__)
def test_a_state_comes_back_with_its_types(state: Any) -> None:
    # Whatever the function began with.
    for own in (type(None), type(state)):
        again = load_state(save_state(state, own), own)
        assert type(again) is type(state)
        assert again == state
        if not isinstance(state, int):
            assert repr(again) == repr(state)


def _defaults(fields: dict[str, Any]) -> list[Any]:
    return [(name, int) if default is ... else (name, int, default) for name, default in fields.items()]


def _named_tuple(fields: dict[str, Any]) -> Any:
    defaults = [default for default in fields.values() if default is not ...]
    make: Any = collections.namedtuple
    return make("Record", list(fields), defaults=defaults)


def _pydantic_model(fields: dict[str, Any]) -> Any:
    declared: dict[str, Any] = {name: (int, default) for name, default in fields.items()}
    return pydantic.create_model("Record", **declared)


#: Each makes a class from its fields with their defaults, where `...` is no default.
RECORDS: dict[str, Callable[[dict[str, Any]], Any]] = {
    "dataclass": lambda fields: make_dataclass("Record", _defaults(fields)),
    "slots": lambda fields: make_dataclass("Record", _defaults(fields), slots=True, frozen=True),
    "struct": lambda fields: msgspec.defstruct("Record", _defaults(fields)),
    "named tuple": _named_tuple,
    "pydantic": _pydantic_model,
}


@pytest.mark.parametrize("kind", RECORDS)
def test_a_state_survives_an_added_field_and_its_rollback(kind: str) -> None:
    first = RECORDS[kind]({"kwh": ...})
    second = RECORDS[kind]({"kwh": ..., "tariff": 1})
    assert load_state(save_state(first(kwh=5), first), second) == second(kwh=5)
    rolled_back = load_state(save_state(second(kwh=5, tariff=2), second), first)
    assert rolled_back == first(kwh=5)
    assert not hasattr(rolled_back, "tariff")


@pytest.mark.parametrize("kind", RECORDS)
@pytest.mark.parametrize("fields", [{"total": 0}, {"kwh": ..., "total": ...}], ids=["renamed", "no default"])
def test_a_state_is_refused_if_a_field_would_lose_or_lack_its_value(
    kind: str, fields: dict[str, Any]
) -> None:
    first = RECORDS[kind]({"kwh": ...})
    with pytest.raises(ValueError, match="total"):
        load_state(save_state(first(kwh=5), first), RECORDS[kind](fields))


def test_nan_and_arrays_come_back() -> None:
    value, array = load_state(save_state([math.nan, np.eye(2, dtype="f4")], list), list)
    assert math.isnan(value)
    assert array.dtype == np.float32
    assert array.tolist() == [[1.0, 0.0], [0.0, 1.0]]
    array[0, 0] = 2  # as before, it can be changed


@dataclass
class Scaled:
    value: float
    factor: InitVar[float]


@pytest.mark.parametrize(
    "state", [object(), [print], np.array([None]), collections.defaultdict(lambda: 1), Scaled(1.0, 2.0)]
)
def test_a_state_that_would_not_come_back_is_refused(state: Any) -> None:
    with pytest.raises(TypeError, match="cannot be restored"):
        save_state(state, type(state))
    loop: list[Any] = []
    loop.append(loop)
    with pytest.raises(TypeError, match="contains itself"):
        save_state(loop, list)


@pytest.mark.parametrize(
    "data", [b"", b"3", b"\xff", b"\xc1", b"\xc1\x91\xa4none", b"\xc1\x92\xa6record\xa7os:path"]
)
def test_what_is_no_state_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError, match="."):
        load_state(data, list)


#: The paths with which the classes below were constructed.
OPENED: list[str] = []


@dataclass
class Report:
    path: str
    lines: list[str] = field(default_factory=list[str])

    def __post_init__(self) -> None:
        OPENED.append(self.path)


class ReportStruct(msgspec.Struct):
    path: str

    def __post_init__(self) -> None:
        OPENED.append(self.path)


class ReportModel(pydantic.BaseModel):
    path: str

    def model_post_init(self, context: Any, /) -> None:
        OPENED.append(self.path)


class _Path(NamedTuple):
    path: str


class ReportTuple(_Path):
    def __new__(cls, path: str) -> Self:
        OPENED.append(path)
        return super().__new__(cls, path)


@dataclass
class Temporary:
    path: str

    def __del__(self) -> None:
        OPENED.append(self.path)


@dataclass
class Indexed:
    path: str

    def __post_init__(self) -> None:
        self.parts = self.path.split("/")


@dataclass
class Shelf:
    reports: dict[str, list[Indexed | ReportStruct | ReportModel]]


@dataclass
class Archive:
    shelf: Shelf | None = None


def crafted(name: str) -> bytes:
    return b"\xc1" + msgspec.msgpack.encode(["record", name, "path", "chosen"])


@pytest.mark.parametrize("kind", [Report, ReportStruct, ReportModel, ReportTuple, Temporary])
def test_a_state_runs_no_code_of_a_class_that_its_type_does_not_refer_to(kind: type) -> None:
    OPENED.clear()
    with contextlib.suppress(ValueError):
        load_state(crafted(f"{__name__}:{kind.__name__}"), Sums)
    assert OPENED == []


def test_a_dataclass_that_the_state_does_not_refer_to_is_restored_from_its_fields() -> None:
    assert load_state(crafted(f"{__name__}:Report"), list) == Report("chosen")


@pytest.mark.parametrize("kind", [Indexed, ReportStruct, ReportModel])
def test_a_class_that_needs_its_constructor_is_saved_only_if_the_state_refers_to_it(kind: Any) -> None:
    report = kind(path="a/b")
    with pytest.raises(TypeError, match="annotate"):
        save_state([report], list)
    again = load_state(save_state(Archive(Shelf({"a": [report]})), Archive), Archive).shelf.reports["a"][0]
    assert again == report
    assert getattr(again, "parts", None) == getattr(report, "parts", None)


class Checked(msgspec.Struct):
    path: str

    def __post_init__(self) -> None:
        OPENED.append(self.path)


def test_a_state_may_hold_the_values_of_a_schema() -> None:
    Schema.of(list[Checked])
    assert load_state(save_state([Checked("a")], list), list) == [Checked("a")]


def test_a_state_cannot_make_a_module_import_another(monkeypatch: pytest.MonkeyPatch) -> None:
    lookups: list[str] = []
    lazy = types.ModuleType("lazy")
    vars(lazy)["__getattr__"] = lookups.append
    monkeypatch.setitem(sys.modules, "lazy", lazy)
    with pytest.raises(ValueError, match="does not exist"):
        load_state(crafted("lazy:Node"), list)
    assert lookups == []


def test_functions_go_on_with_states_that_json_does_not_know() -> None:
    @dataclass
    class Local:
        highest: float = -math.inf

    plans: dict[str, Any] = {
        "an int that becomes a float": lambda pipe: pipe.scan(lambda total, item: total + item, 0),
        "infinity": lambda pipe: pipe.scan(max, -math.inf),
        "a tuple of None": lambda pipe: pipe.scan(lambda old, item: ((item,), old), None, with_result=True),
        "a local class": lambda pipe: pipe.scan(
            lambda state, item: (Local(max(state.highest, item)), state.highest), Local(), with_result=True
        ),
    }
    values = [0.5, math.inf, 1.25, -2.0]
    for name, plan in plans.items():
        results: dict[bool, list[Any]] = {False: [], True: []}
        for stops, out in results.items():
            graph = Graph()
            operator = plan(graph.pipe(IN)).observe(out.append)
            for item in values:
                if stops:
                    state = operator.checkpoint()
                    graph = Graph()
                    operator = plan(graph.pipe(IN)).observe(out.append)
                    operator.restore(state)
                graph.publish(IN, item)
        assert len(results[False]) == len(values), name
        assert results[True] == results[False], name


def test_a_state_that_is_refused_changes_nothing() -> None:
    graph = Graph()
    out = list[float]()
    operator = graph.pipe(IN).scan(lambda total, item: total + item, 0.0).observe(out.append)
    graph.publish(IN, 1.0)
    state = operator.checkpoint()
    with pytest.raises(WiringError, match="not a saved state"):
        operator.restore([*state[:-2], b"3", state[-1]])
    graph.publish(IN, 1.0)
    assert out == [1.0, 2.0]


def test_a_checkpoint_of_the_graph_has_the_states_of_functions(tmp_path: Path) -> None:
    seen: list[Any] = []

    def begin(store: Keyspace) -> Graph:
        graph = Graph(name="service")
        pipe = graph.pipe(IN).scan(lambda total, item: total + item, 0.0)
        pipe.scan(lambda last, item: (item, (last, item)), None, with_result=True).observe(
            seen.append, name="sums"
        )
        assert restore_checkpoint(graph, store) == []
        return graph

    with Keyspace(tmp_path / "state") as store:
        for item in (1.0, 2.0, 4.0):
            graph = begin(store)
            graph.publish(IN, item)
            assert save_checkpoint(graph, store) == 1
        broken = Graph(name="service")
        broken.pipe(IN).scan(lambda _, item: iter([item]), None).observe(id)
        broken.publish(IN, 1.0)
        with pytest.raises(WiringError, match="cannot be saved"):
            save_checkpoint(broken, store)
        # The graph goes on.
        broken.publish(IN, 2.0)
        assert broken.flow.published(IN) == 2
    assert seen == [(None, 1.0), (1.0, 3.0), (3.0, 7.0)]
