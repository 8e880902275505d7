"""Build a first actor network from a function and a class with settings and state. Needs: nothing."""

from dataclasses import dataclass

import meshfold as mf
from meshfold.actors import Actor, In, Network, Out, Tick, actor


@actor
def to_celsius(fahrenheit: float) -> float:
    return (fahrenheit - 32) / 1.8


class Alarm(Actor):
    """Reports each time the temperature crosses a limit."""

    celsius = In(float)
    message = Out(str)

    @dataclass
    class Config:
        limit: float

    @dataclass
    class State:
        hot: bool = False

    def run(self, tick: Tick[State]) -> None:
        hot = tick[self.celsius] > self.config.limit
        if hot != tick.state.hot:
            tick.emit(self.message, f"{'too hot' if hot else 'normal'}: {tick[self.celsius]:.0f} C")
        tick.state.hot = hot
        tick.done()


graph = mf.Graph()
with Network(graph, "kiln") as net:
    net.add("convert", to_celsius)
    net.add("alarm", Alarm, config={"limit": 90.0})
    net.connect("convert.out", "alarm.celsius")
    graph.observe(net.route("alarm.message"), lambda event: print(event.value))
    net.start()
    for reading in (68.0, 212.0, 230.0, 122.0):
        net.publish("convert.fahrenheit", reading)
