"""Actors: components with named, typed ports, connected to a network.

An actor is an operator of the graph, a port is a route, and a connection is an edge. So everything that works with routes works
with ports: observe, retain, replay, trace and share them. The README of this folder explains the terms and the rules.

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

from meshfold.core.actors.actor import Actor, Blueprint, FunctionActor, actor
from meshfold.core.actors.catalog import Parameter, TemplateInfo, template, templates
from meshfold.core.actors.effects import Effects
from meshfold.core.actors.network import ActorOptions, Network
from meshfold.core.actors.ports import ByKey, In, Out, Var, by_key
from meshfold.core.actors.report import NetworkEvent
from meshfold.core.actors.spec import (
    ActorInfo,
    ActorSpec,
    ConnectionSpec,
    InitialSpec,
    NetworkSpec,
    Placement,
)
from meshfold.core.actors.state import Pool
from meshfold.core.actors.streams.reader import ByteStream
from meshfold.core.actors.streams.writer import StreamWriter
from meshfold.core.actors.tick import Sender, Tick
from meshfold.core.model.failure_policy import DeadLetter, Policy, Restart, Retry, Skip, Stop

__all__ = (
    "Actor",
    "ActorInfo",
    "ActorOptions",
    "ActorSpec",
    "Blueprint",
    "ByKey",
    "ByteStream",
    "ConnectionSpec",
    "DeadLetter",
    "Effects",
    "FunctionActor",
    "In",
    "InitialSpec",
    "Network",
    "NetworkEvent",
    "NetworkSpec",
    "Out",
    "Parameter",
    "Placement",
    "Policy",
    "Pool",
    "Restart",
    "Retry",
    "Sender",
    "Skip",
    "Stop",
    "StreamWriter",
    "TemplateInfo",
    "Tick",
    "Var",
    "actor",
    "by_key",
    "template",
    "templates",
)
