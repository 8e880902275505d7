"""Helpers for tests of consumers that fail over."""

from meshfold.core import Event, Route
from meshfold.mesh import Consumer, Node
from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_mesh.consumers.failover.broker_checkpoints import BrokerCheckpoints
from meshfold_mesh.consumers.pipelines.running.graph_runner import GraphRunner
from meshfold_mesh.consumers.task_consumer import TaskConsumer
from meshfold_mesh.node.local_mesh import LocalMesh

#: Leases do not end by themselves, however busy the machine is.
LEASE_S = 30.0


def worker(mesh: LocalMesh, name: str) -> Node:
    """A node that may run any consumer, and publish and declare the routes of `line`."""
    mesh.grant(
        name,
        *(
            Capability(Action.OWN | Action.DECLARE, pattern)
            for pattern in ("state.internal.consumers.>", "read.logical.line.>")
        ),
    )
    return mesh.node(name)


def runner_of(consumer: Consumer) -> GraphRunner:
    """The run of a consumer without partitions, on its node."""
    assert isinstance(consumer, TaskConsumer)
    runner = consumer.runner("main")
    assert isinstance(runner, GraphRunner)
    return runner


def checkpoints_of(consumer: Consumer) -> BrokerCheckpoints:
    checkpoints = runner_of(consumer).checkpoints
    assert isinstance(checkpoints, BrokerCheckpoints)
    return checkpoints


def collect[T](node: Node, r: Route[T]) -> list[Event[T]]:
    """A list that gets all stored events of a route."""
    events: list[Event[T]] = []
    node.bridge.graph.observe(r, events.append)
    node.bridge.read(r, since="first")
    return events
