"""Lists, unions and dataclasses of pydantic models are schemas."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Literal

import pytest
from pydantic import BaseModel, SecretStr, computed_field

from meshfold.core import Graph, Schema, route
from meshfold.core.errors import DecodeError, EncodeError, SchemaMismatch
from meshfold_core.history.layout import Layout
from meshfold_core.history.table import table_of

pytestmark = pytest.mark.slow


class Placed(BaseModel):
    kind: Literal["placed"] = "placed"


class Paid(BaseModel):
    kind: Literal["paid"] = "paid"
    amount: Decimal = Decimal("9.5")


class Login(BaseModel):
    password: SecretStr


@dataclass
class Receipt:
    payment: Paid


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (list[Paid], [Paid()]),
        (dict[str, Paid], {"first": Paid()}),
        (Placed | Paid, Paid()),
        (Paid | None, None),
        (Receipt, Receipt(Paid())),
    ],
)
def test_a_value_comes_back_with_its_classes_and_others_are_refused(kind: Any, value: Any) -> None:
    schema = Schema.of(kind)
    assert schema.decode(schema.encode(value)) == value
    assert Schema.from_description(schema.description).id == schema.id
    with pytest.raises(EncodeError):
        schema.encode("text")
    with pytest.raises(DecodeError):
        schema.decode(b'{"kind":"lost"}')


def test_a_secret_in_a_list_is_refused() -> None:
    with pytest.raises(SchemaMismatch, match="password is a secret"):
        Schema.of(list[Login])


class Note(BaseModel):
    content: Any

    @computed_field  # type: ignore[prop-decorator] # mypy supports no decorator on a property
    @property
    def length(self) -> int:
        return len(self.content)


def test_a_secret_in_an_untyped_field_is_rejected_instead_of_masked() -> None:
    schema = Schema.of(Note)
    assert schema.decode(schema.encode(Note(content="*" * 10))).length == 10
    with pytest.raises(EncodeError, match="secret"):
        schema.encode(Note(content={"keys": [SecretStr("sesame")]}))


def test_a_computed_field_is_a_column() -> None:
    assert list(Layout(Schema.from_description(Schema.of(Note).description), None).fields) == [
        "content",
        "length",
    ]


def test_a_table_warns_once_that_it_omits_extra_fields(caplog: pytest.LogCaptureFixture) -> None:
    class Order(BaseModel, extra="allow"):
        amount: int

    orders = route("shop/web/orders", Order)
    with Graph() as graph:
        plain = graph.publish(orders, Order(amount=1))
        extended = graph.publish(orders, Order.model_validate({"amount": 2, "coupon": "spring"}))
    layout = Layout(orders.schema, None)
    table_of(layout, [plain])
    assert not caplog.messages
    table_of(layout, [extended, extended])
    (message,) = caplog.messages
    assert "omits the field 'coupon'" in message


def test_a_table_warns_that_it_omits_the_extra_fields_of_a_nested_record(
    caplog: pytest.LogCaptureFixture,
) -> None:
    class Line(BaseModel, extra="allow"):
        amount: int

    class Order(BaseModel):
        lines: list[Line]

    orders = route("shop/web/orders", Order)
    with Graph() as graph:
        event = graph.publish(orders, Order.model_validate({"lines": [{"amount": 2, "coupon": "spring"}]}))
    table_of(Layout(orders.schema, None), [event, event])
    (message,) = caplog.messages
    assert "omits the field 'coupon'" in message
