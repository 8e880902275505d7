"""The alarm. Two nodes declare it and one runs it. On failover, the other resumes from its checkpoint."""

import sys

from routes import State, alarms, readings, states

import meshfold as mf

ON_KN = 900
OFF_KN = 880

node = mf.Node.open(sys.argv[1])


def step(before: State, load: float) -> State:
    overloaded = load > (OFF_KN if before.overloaded else ON_KN)
    has_begun = overloaded and not before.overloaded
    return State(load, overloaded, before.overloads + has_begun)


@node.pipeline("alarm", failover=True)
def watch_the_load(graph: mf.Graph) -> None:
    graph.pipe(readings).filter(mf.key == "load").scan(step, State(0.0, False, 0)).into(states)
    graph.pipe(states).map(mf.field("overloaded")).distinct().into(alarms)


node.run()
