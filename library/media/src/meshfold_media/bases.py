"""Base classes for templates that compute one result for each tick."""

from abc import ABC, abstractmethod
from typing import Any

from meshfold.actors import Actor, In, Out, Tick, Var


class Function(Actor, ABC):
    """Emits one result on `out` for each tick. It runs in a thread, because the libraries can take long."""

    runs = "thread"
    out: Out[Any]

    @abstractmethod
    def compute(self, tick: Tick[Any]) -> object:
        """Return the result for the inputs of a tick."""

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)

    def run(self, tick: Tick[Any]) -> None:
        tick.emit(self.out, self.compute(tick))
        tick.done()


class Source(Function):
    """Emits a result for each event on `trigger`, or once at the start if that input is not connected."""

    trigger = In[Any](Var("trigger"))
    optional_inputs = ("trigger",)

    def always_emits(self) -> tuple[str, ...]:
        return ()

    def start(self, tick: Tick[Any]) -> None:
        if "trigger" not in self.wiring.connected:
            tick.emit(self.out, self.compute(tick))
