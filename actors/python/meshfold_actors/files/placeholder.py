"""The stand-in actor for a component that could not be imported."""

from dataclasses import dataclass, field
from typing import Any, Final

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out, Var
from meshfold_actors.tick import Tick

__all__ = ("PLACEHOLDER", "Placeholder")

#: What files call it.
PLACEHOLDER: Final = "placeholder"


class Placeholder(Actor):
    """Keeps the ports and settings of a component. Every tick fails until the actor is replaced."""

    @dataclass
    class Config:
        component: str
        inputs: list[str] = field(default_factory=list[str])
        outputs: list[str] = field(default_factory=list[str])
        settings: dict[str, Any] = field(default_factory=dict[str, Any])

    def ports(self) -> dict[str, In[Any] | Out[Any]]:
        return {
            **{name: In(Var(name)) for name in self.config.inputs},
            **{name: Out(Var(name)) for name in self.config.outputs},
        }

    def start(self, tick: Tick[Any]) -> None:
        """Do nothing. An actor with this method needs no input."""

    def run(self, tick: Tick[Any]) -> None:
        tick.fail(f"this is a placeholder for {self.config.component}; replace it")
