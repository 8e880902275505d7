"""The routes that the Python programs use."""

from dataclasses import dataclass

import meshfold as mf


@dataclass(frozen=True)
class State:
    load: float
    overloaded: bool
    overloads: int


readings = mf.route("gateway/press/readings", float, retention="7d")
states = mf.route("line-7/press/states", State, retention="1d")
alarms = mf.route("line-7/press/alarms", bool, retention="30d")
