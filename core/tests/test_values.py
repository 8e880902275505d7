"""Which values can be published: subclasses, NumPy scalars, `Any`, `TypedDict` and secrets.
Schemas with equal descriptors are equal.
"""

import copy
import os
import pickle
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple, NewType, TypeAliasType, TypedDict

import msgspec
import numpy as np
import pydantic
import pytest

from meshfold import core
from meshfold.core import (
    EncodeError,
    Graph,
    Pipeline,
    Route,
    Schema,
    SchemaMismatch,
    Stage,
    WiringError,
    mean,
    route,
    value,
)
from meshfold.core.sensors import ChangeFilter, ThresholdFilter

FLOATS = route("val", "test", "floats", schema=Schema.float())
INTS = route("val", "test", "ints", schema=Schema.int())
TRIGGER = route("val", "test", "trigger", schema=Schema.bool())


@dataclass
class Public:
    name: str


@dataclass
class User(Public):
    password: str = ""


@dataclass
class Team:
    lead: Public
    members: list[Public] = field(default_factory=list)


class Place(msgspec.Struct):
    city: str


class Home(Place):
    key: str = ""


class Account(pydantic.BaseModel):
    name: str


class Login(Account):
    password: str = ""


class Accounts(pydantic.BaseModel):
    all: list[pydantic.SerializeAsAny[Account]]


class Row(TypedDict):
    celsius: float
    sensor: str


SECRET = "hunter2"
#: As a value: type checkers take no special form for a type.
ANY: Any = Any


@pytest.mark.parametrize(
    ("of", "given"),
    [
        (Public, User("ann", SECRET)),
        (Team, Team(User("ann", SECRET), [User("bob", SECRET)])),
        (list[Public], [User("ann", SECRET)]),
        (Place, Home("Bonn", SECRET)),
        (Account, Login(name="ann", password=SECRET)),
        (Accounts, Accounts(all=[Login(name="ann", password=SECRET)])),
        (Row, {"celsius": 21.5, "sensor": "a", "password": SECRET}),
    ],
)
def test_only_the_fields_of_the_schema_leave(of: Any, given: Any) -> None:
    schema = Schema.of(of)
    data = schema.encode(given)
    assert SECRET.encode() not in data
    assert schema.encode(schema.decode(data)) == data


class Secrets(pydantic.BaseModel):
    token: pydantic.SecretStr


class Inside(pydantic.BaseModel):
    deep: dict[str, Secrets | None]


class Number(pydantic.BaseModel):
    pin: pydantic.Secret[int]


class Left(pydantic.BaseModel):
    name: str = pydantic.Field(exclude=True)


class Told(pydantic.BaseModel):
    token: pydantic.SecretStr
    other: Annotated[pydantic.SecretStr, pydantic.PlainSerializer(lambda s: s.get_secret_value())]

    @pydantic.field_serializer("token", when_used="json")
    def tell(self, token: pydantic.SecretStr) -> str:
        return token.get_secret_value()


@pytest.mark.parametrize("of", [Secrets, Inside, Number, Left])
def test_a_model_that_does_not_write_all_its_fields_is_refused_at_once(of: Any) -> None:
    with pytest.raises(SchemaMismatch, match=r"does not keep all its fields"):
        Schema.of(of)


class Password(pydantic.SecretStr):
    pass


class Salary(pydantic.Secret[int]):
    pass


class Pair(NamedTuple):
    token: pydantic.SecretStr


Token = NewType("Token", pydantic.SecretStr)
Tokens = TypeAliasType("Tokens", list[pydantic.SecretStr])


@pytest.mark.parametrize("kind", [Password, Salary, Pair, Token, Tokens])
def test_a_secret_is_refused_under_another_name(kind: Any) -> None:
    with pytest.raises(SchemaMismatch, match="is a secret"):
        Schema.of(pydantic.create_model("Hidden", field=(kind, ...)))


def test_a_secret_with_a_serializer_of_its_own_comes_back() -> None:
    schema = Schema.of(Told)
    given = Told(token=pydantic.SecretStr("a"), other=pydantic.SecretStr("b"))
    assert schema.decode(schema.encode(given)) == given


class Named(pydantic.BaseModel):
    celsius: float = pydantic.Field(alias="temperatureCelsius")
    unit: str = pydantic.Field("C", validation_alias="unitIn", serialization_alias="unitOut")


class Holder(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(serialize_by_alias=True)
    inner: list[Named] = pydantic.Field(validation_alias=pydantic.AliasPath("a", "b"))


def test_a_model_with_aliases_comes_back() -> None:
    named = Named.model_validate({"temperatureCelsius": 21.5, "unitIn": "K"})
    holder = Holder.model_validate({"a": {"b": [named]}})
    for given in (named, holder):
        schema = Schema.of(type(given))
        assert schema.decode(schema.encode(given)) == given
    graph = Graph()
    source = route("check", "values", "named", schema=Schema.of(Named))
    seen: list[float] = []
    graph.pipe(source).map(core.field("celsius")).observe(seen.append)
    graph.publish(source, named)
    assert seen == [21.5]


def test_any_json_is_a_value_of_any() -> None:
    schema = Schema.json(ANY)
    for given in ({"a": [1, None]}, [1, "two"], "text", 3, None, True):
        assert schema.decode(schema.encode(given)) == given
    for bad in (float("nan"), {"a": [float("inf")]}, object(), {1, object()}):
        with pytest.raises(EncodeError):
            schema.encode(bad)


def test_a_typed_dict_takes_dicts_of_its_shape_alone() -> None:
    schema = Schema.of(Row)
    assert schema.decode(schema.encode({"celsius": 21.5, "sensor": "a"})) == {"celsius": 21.5, "sensor": "a"}
    for bad in ({"celsius": "warm", "sensor": "a"}, {"celsius": 1.0}, 3):
        with pytest.raises(EncodeError):
            schema.encode(bad)  # type: ignore[arg-type]


@pytest.mark.parametrize("of", [int | None, list[int] | str])
def test_a_union_has_a_name(of: Any) -> None:
    assert Schema.of(of).decode(Schema.of(of).encode(None if of == int | None else [1])) in (None, [1])


@pytest.mark.parametrize(
    ("schema", "given", "wanted"),
    [
        (Schema.float(), np.float32(1.5), 1.5),
        (Schema.float(), np.float16(0.5), 0.5),
        (Schema.float(), np.float64(0.1), 0.1),
        (Schema.float(), np.int64(3), 3.0),
        (Schema.float(), np.array(2.5), 2.5),
        (Schema.int(), np.int64(7), 7),
        (Schema.int(), np.uint8(255), 255),
        (Schema.bool(), np.bool_(True), True),
        (Schema.str(), np.str_("a"), "a"),
        (Schema.bytes(), np.bytes_(b"a"), b"a"),
        (
            Schema.of(Row),
            {"celsius": np.float32(1.5), "sensor": np.str_("a")},
            {"celsius": 1.5, "sensor": "a"},
        ),
        (Schema.json(ANY), [np.int64(1), np.bool_(False)], [1, False]),
    ],
)
def test_numpy_scalars_are_values(schema: Schema[Any], given: Any, wanted: Any) -> None:
    graph = Graph()
    r = route("val", "test", "scalar", schema=schema)
    graph.publish(r, given)
    graph.publish_many(r, [given])
    found = [event.value for event in graph.replay(r).events]
    assert found == [wanted, wanted]
    assert type(found[0]) is type(wanted)


@pytest.mark.parametrize(
    ("schema", "given"),
    [
        (Schema.int(), np.float32(1.0)),
        (Schema.int(), np.uint64(2**63)),
        (Schema.float(), np.bool_(True)),
        (Schema.float(), np.int64(2**53 + 1)),
        (Schema.float(), np.array([1.0])),
        (Schema.float(), np.complex64(1)),
        (Schema.int(), np.datetime64("2026-01-01", "ns")),
        (Schema.bool(), np.int64(1)),
    ],
)
def test_numpy_scalars_are_held_to_the_same_rules(schema: Schema[Any], given: Any) -> None:
    with pytest.raises(EncodeError):
        Graph().publish(route("val", "test", "scalar", schema=schema), given)


def test_a_function_may_give_numpy_scalars_to_operators_and_routes() -> None:
    graph = Graph()
    sink = route("val", "test", "sink", schema=Schema.float())
    seen: list[Any] = []
    scaled: Pipeline[Any] = graph.pipe(FLOATS).map(lambda reading: np.float32(reading + 1))
    scaled.into(sink)
    scaled.observe(seen.append)
    scaled.map(value * 2).observe(seen.append)
    scaled.map(mean(2)).observe(seen.append)
    scaled.distinct().observe(seen.append)
    graph.publish(FLOATS, 1.5)
    graph.publish(FLOATS, 1.5)
    assert [event.value for event in graph.replay(sink).events] == [2.5, 2.5]
    assert [type(one).__name__ for one in seen] == [
        "float32",
        "float",
        "float",
        "float32",
        "float32",
        "float",
        "float",
    ]
    assert seen == [2.5, 5.0, 2.5, 2.5, 2.5, 5.0, 2.5]
    assert graph.failures() == (0, [])


@pytest.mark.parametrize(
    "schema",
    [
        Schema.float("K"),
        Schema.of(Public),
        Schema.of(Account),
        Schema.of(Row),
        Schema.numpy("f4", (None, 3)),
        Schema.from_descriptor(Schema.of(Public).descriptor()),
    ],
)
def test_a_route_can_be_pickled_and_copied(schema: Schema[Any]) -> None:
    r = route("val", "test", "pickled", schema=schema, secrecy="group", lazy_bytes=9)
    for again in (pickle.loads(pickle.dumps(r)), copy.deepcopy(r), copy.copy(r)):
        assert isinstance(again, Route)
        assert (again, again.secrecy, again.lazy_bytes) == (r, "group", 9)
        assert again.schema.descriptor() == schema.descriptor()


STATEFUL: dict[str, Callable[[Any], Any]] = {
    "scan": lambda pipe: pipe.scan(lambda total, v: total + v, 0.0),
    "scan that changes its state in place": lambda pipe: pipe.scan(
        lambda all_, v: (all_.append(v), all_)[1], []
    ),
    "scan with a result": lambda pipe: pipe.scan(
        lambda total, v: (total + v, total + v), 0.0, with_result=True
    ),
    "reduce": lambda pipe: pipe.reduce(lambda total, v: total + v, 0.0, trigger=TRIGGER),
    "change": lambda pipe: pipe.filter(ChangeFilter(1.0)),
    "threshold": lambda pipe: pipe.filter(ThresholdFilter(1.5, 0.5)),
    "distinct": lambda pipe: pipe.distinct(),
    "window": lambda pipe: pipe.sliding_count_window(2),
    "rolling": lambda pipe: pipe.map(mean(2)),
}


@pytest.mark.parametrize("name", STATEFUL)
def test_a_pipeline_may_be_installed_any_number_of_times(name: str) -> None:
    graph = Graph()
    found: list[list[Any]] = []
    pipe = STATEFUL[name](graph.pipe(FLOATS))
    for _ in range(3):
        found.append([])
        pipe.observe(found[-1].append)
        for item in (1.0, 1.0, 2.0, 3.0, 0.0, 2.0):
            graph.publish(FLOATS, item)
            graph.publish(TRIGGER, True)
    alone: list[Any] = []
    fresh = Graph()
    STATEFUL[name](fresh.pipe(FLOATS)).observe(alone.append)
    for item in (1.0, 1.0, 2.0, 3.0, 0.0, 2.0):
        fresh.publish(FLOATS, item)
        fresh.publish(TRIGGER, True)
    assert found[2] == alone
    assert len(alone) > 0


def test_what_is_changed_after_it_was_described_changes_nothing() -> None:
    graph = Graph()
    seen: list[Any] = []
    seed = [0.0]
    config = {"keys_max": 5}
    pipe = graph.pipe(FLOATS).stage(Stage("distinct", config)).scan(lambda state, v: [*state, v], seed)
    seed.append(9.0)
    config["keys_max"] = -1
    installed = pipe.observe(seen.append)
    graph.publish(FLOATS, 1.0)
    assert seen == [[0.0, 1.0]]
    assert installed.describe().stages[0].config == {"keys_max": 5}


def test_a_state_that_cannot_be_copied_is_refused() -> None:
    with pytest.raises(WiringError, match="cannot be copied"):
        Graph().pipe(FLOATS).scan(lambda state, _: state, (one for one in [1.0]))


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_child_gives_ids_of_its_own() -> None:
    graph = Graph()
    sink = route("val", "test", "doubled", schema=Schema.float())
    graph.pipe(FLOATS).map(value * 2).into(sink)
    for item in (1.0, 2.0, 3.0):
        graph.publish(FLOATS, item)
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        event = graph.publish(FLOATS, 4.0)
        latest = graph.latest(sink)
        fits = latest is not None and latest.value == 8.0 and event.incarnation == graph.incarnation
        os.write(writing, f"{event.id} {event.seq} {event.incarnation.hex()} {fits}".encode())
        os._exit(0)
    os.waitpid(child, 0)
    theirs, seq, incarnation, right = os.read(reading, 999).decode().split()
    ours = graph.publish(FLOATS, 4.0)
    assert (seq, right) == ("1", "True")
    assert (ours.seq, ours.incarnation) == (4, graph.incarnation)
    assert theirs != ours.id
    assert incarnation != ours.incarnation.hex()


class Terse(msgspec.Struct, omit_defaults=True):
    unit: str = "bar"


class Sparse(msgspec.Struct, omit_defaults=True):
    bar: float
    next: Sparse | None = None


@dataclass
class Gauges:
    by_name: dict[str, list[Terse | None]]


@pytest.mark.parametrize("of", [Terse, Gauges, tuple[int, Terse]])
def test_a_struct_that_omits_a_default_is_refused_because_a_table_would_show_null(of: Any) -> None:
    with pytest.raises(SchemaMismatch, match=r"Terse\.unit"):
        Schema.of(of)


def test_a_struct_may_omit_none() -> None:
    assert Schema.of(Sparse).encode(Sparse(1.5)) == b'{"bar":1.5}'
