"""`Output`: a route with results of a plan, and the stages that it has passed."""

from typing import Final, NamedTuple

from testing.tests.differential.oracle import Stage
from testing.tests.differential.pipelines import as_computed, is_repaired
from testing.tests.differential.plan import CLOSED, COPY, Plan

#: The name of the consumer that starts after the last event, and has all stages without routes between them.
REPLAY: Final = "replay"
#: The same for one that runs from the start, and has no faults.
PROMPT: Final = "prompt"
#: The lookup of the readings in the table of prices, at their own site and at that of the copy.
BILLS: Final = "bills-home"
BILLS_COPY: Final = "bills-far"


def consumer_name(number: int) -> str:
    return f"live-{number}"


def variant_name(number: int) -> str:
    return f"edited-{number}"


def of_two_versions(plan: Plan) -> list[str]:
    """Return the outputs that keep results of an earlier version, and those that are computed from them."""
    if (edit := plan.edit) is None or plan.is_rewound_at_end:
        return []
    chain = range(edit.consumer, len(plan.consumers)) if edit.kind != "none" else ()
    return [*map(consumer_name, chain), *map(variant_name, range(len(edit.variants)))]


class Output(NamedTuple):
    plan: Plan
    #: that of its consumer
    name: str

    @property
    def _count(self) -> int:
        number = self.name.removeprefix("live-")
        return int(number) + 1 if number.isdigit() else len(self.plan.consumers)

    @property
    def stages(self) -> list[Stage]:
        groups = [consumer.stages for consumer in self.plan.consumers[: self._count]]
        if len(self.chain) == 1:
            return as_computed([stage for stages in groups for stage in stages])
        return [stage for stages in groups for stage in as_computed(stages)]

    @property
    def chain(self) -> list[str]:
        """The consumers from the devices to this output."""
        if self.name in (REPLAY, PROMPT, CLOSED) or self.name.startswith("edited"):
            return [self.name]
        return [*map(consumer_name, range(self._count - 1)), self.name]

    @property
    def workers(self) -> list[str]:
        """The names by which faults refer to them."""
        return [name.replace("live-", "worker-") for name in self.chain]

    @property
    def may_be_rewound(self) -> bool:
        """Whether the plan rewinds it, or a consumer before it."""
        rewound = {consumer_name(rewind.consumer) for rewind in self.plan.rewinds}
        return bool(rewound) if self.name == COPY else not rewound.isdisjoint(self.chain)

    @property
    def is_repaired(self) -> bool:
        return is_repaired(self.stages)

    def has(self, *kinds: str) -> bool:
        return any(stage.kind in kinds for stage in self.stages)
