"""Actors: components with named, typed ports that are connected into a network.

An actor is an operator of the graph, a port is a route, and a connection is an edge. Everything that works
with routes therefore works with ports too: you can observe, retain, replay, trace and share them.

>>> @actor
... def to_fahrenheit(celsius: float) -> float:
...     return celsius * 1.8 + 32
>>> net = Network(graph, "desk")
>>> net.add("convert", to_fahrenheit)
>>> net.publish("convert.celsius", 100.0)
>>> net.start()
>>> graph.latest(net.route("convert.out")).value
212.0
"""

from meshfold_actors.actor import Actor, actor
from meshfold_actors.actor import Blueprint as Blueprint
from meshfold_actors.actor import FunctionActor as FunctionActor
from meshfold_actors.effects import Effects
from meshfold_actors.network import ActorOptions as ActorOptions
from meshfold_actors.network import Network
from meshfold_actors.ports import ByKey as ByKey
from meshfold_actors.ports import In, Out, Var, by_key
from meshfold_actors.report import NetworkEvent as NetworkEvent
from meshfold_actors.spec import ActorInfo as ActorInfo
from meshfold_actors.spec import ActorSpec as ActorSpec
from meshfold_actors.spec import ConnectionSpec as ConnectionSpec
from meshfold_actors.spec import InitialSpec as InitialSpec
from meshfold_actors.spec import NetworkSpec as NetworkSpec
from meshfold_actors.spec import Placement as Placement
from meshfold_actors.state import Pool
from meshfold_actors.streams.reader import ByteStream
from meshfold_actors.streams.writer import StreamWriter as StreamWriter
from meshfold_actors.templates import Parameter as Parameter
from meshfold_actors.templates import TemplateInfo as TemplateInfo
from meshfold_actors.templates import template, templates
from meshfold_actors.tick import Sender as Sender
from meshfold_actors.tick import Tick
from meshfold_core.folder import Folder as Folder
from meshfold_core.model.failure_policy import DeadLetter, Restart, Skip, Stop
from meshfold_core.model.failure_policy import Policy as Policy
from meshfold_core.model.failure_policy import Retry as Retry

__all__ = (
    "Actor",
    "ByteStream",
    "DeadLetter",
    "Effects",
    "In",
    "Network",
    "Out",
    "Pool",
    "Restart",
    "Skip",
    "Stop",
    "Tick",
    "Var",
    "actor",
    "by_key",
    "template",
    "templates",
)
