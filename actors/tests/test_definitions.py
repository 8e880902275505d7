"""A consumer keeps the state of an actor whose definition is the same as in the release that has saved it."""

from meshfold.actors import Network, template
from meshfold.core import Graph
from meshfold_core.operators.operator import installed_actors


def test_a_hysteresis_without_delays_has_the_definition_of_0_4() -> None:
    with Graph() as graph:
        net = Network(graph, "line")
        net.add("alarm", template("hysteresis", low=1, high=2))
        net.start()
        (actor,) = installed_actors(graph)
        assert actor.definition == "('hysteresis', {'low': 1, 'high': 2, 'of': None, 'expire': None})"
        net.close()
