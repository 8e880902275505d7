"""A consumer keeps the state of an actor whose definition is the same as in the release that has saved it."""

# ruff: noqa: E501 - a table with one case on each line

import msgspec
import pytest

from meshfold.actors import Network, template
from meshfold.core import Graph
from meshfold.core.errors import WiringError
from meshfold_core.operators.operator import installed_actors

#: Parameters, and the definition that 0.5 stores for them.
STORED = [
    ({"width": "1m", "aggregate": "mean"}, "('window', {'aggregate': 'mean', 'width': '1m', 'slide': None, 'every': None, 'zone': 'UTC', 'gap': None, 'size': None, 'out_of_orderness': '0s', 'grace': '0s', 'idle': None, 'results': None, 'empty': False, 'expire': None})"),
    ({"every": "1d", "zone": "Asia/Tokyo", "aggregate": {"a": "sum"}, "idle": "5s", "empty": True}, "('window', {'aggregate': {'a': 'sum'}, 'width': None, 'slide': None, 'every': '1d', 'zone': 'Asia/Tokyo', 'gap': None, 'size': None, 'out_of_orderness': '0s', 'grace': '0s', 'idle': '5s', 'results': None, 'empty': True, 'expire': None})"),
    ({"within": "2s"}, "('join', {'within': '2s', 'by_key': True, 'out_of_orderness': '0s', 'idle': None, 'missing': 'drop', 'left_by': None, 'right_by': None, 'expire': None})"),
    ({"left_by": "a", "expire": "1d"}, "('join', {'within': None, 'by_key': True, 'out_of_orderness': '0s', 'idle': None, 'missing': 'drop', 'left_by': 'a', 'right_by': None, 'expire': '1d'})"),
    ({"low": 1, "high": 2}, "('hysteresis', {'low': 1, 'high': 2, 'of': None, 'expire': None})"),
    ({"low": 1, "high": 2, "low_for": "5m", "expire": "1d", "of": "a"}, "('hysteresis', {'low': 1, 'high': 2, 'of': 'a', 'low_for': '5m', 'expire': '1d'})"),
    ({}, "('distinct', {'expire': None})"),
]  # fmt: skip


def definition(use, **parameters):
    with Graph() as graph, Network(graph, "line") as net:
        net.add("it", template(use, **parameters))
        net.start()
        (actor,) = installed_actors(graph)
        return actor.definition


@pytest.mark.parametrize(("parameters", "stored"), STORED, ids=range(len(STORED)))
def test_a_template_has_the_definition_that_an_earlier_release_has_stored(parameters, stored):
    assert definition(stored.split("'")[1], **parameters) == stored


def test_a_new_option_changes_a_definition_if_it_is_set():
    assert definition("distinct", keys_max=5) != definition("distinct")


def test_a_state_from_before_an_option_fits_only_while_that_is_unset():
    with Graph() as graph, Network(graph, "line") as net:
        net.add("days", template("window", every="1d", aggregate="sum"))
        net.add("shifted", template("window", every="1d", origin="06:00", aggregate="sum"))
        net.start()
        days, shifted = installed_actors(graph)
        shape = days.state_shape(is_final=False)
        settings = {name: text for name, text in shape.settings.items() if name != "origin"}
        saved = msgspec.structs.replace(shape, settings=settings)
        days.check_state("days", saved)
        with pytest.raises(WiringError, match="origin"):
            shifted.check_state("shifted", saved)
