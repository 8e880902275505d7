"""Each producer's share of a task's dead letters. Only values that fail validation are charged to it."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from meshfold_core.budget import Budget, BudgetPolicy
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.limits import INVALID_BYTES, INVALID_VALUES

__all__ = ("ProducerShares",)

#: All producers together may use one of so many parts of a checkpoint that has a size limit.
CHECKPOINT_PARTS: Final = 8


class ProducerShares:
    """The budgets of one dead-letter store.

    :param limit_bytes: the size limit of a checkpoint, if any
    :param name_of: returns the name of a producer by its tag, or the tag in hex if it is not a known node
    """

    def __init__(
        self,
        limit_bytes: int | None = None,
        consumer: str = "",
        policy: BudgetPolicy | None = None,
        name_of: Callable[[bytes], str] = bytes.hex,
    ) -> None:
        size_limit = INVALID_BYTES
        if limit_bytes is not None:
            size_limit = replace(
                size_limit, total=min(2 * size_limit.amount, limit_bytes // CHECKPOINT_PARTS)
            )
        self._letters = Budget(INVALID_VALUES, policy=policy, where=f"the consumer {consumer}")
        self._bytes = Budget(size_limit, policy=policy, where=f"the consumer {consumer}")
        self._name_of = name_of

    def party_of(self, producer: bytes, address: Address) -> str:
        """Return the party that is charged for an invalid value.

        A writer can invent producers that are not nodes, so these have one share for all routes of an owner.
        """
        name = self._name_of(producer)
        if name != producer.hex():
            return name
        return f"a writer of {address.owner}/>" + (f"@{address.site}" if address.site else "")

    def allows(self, producer: str, size_bytes: int) -> bool:
        """Return whether a producer has room for another dead letter, and report it if not."""
        return all(
            budget.allows(producer, budget.used(producer) + amount)
            for budget, amount in ((self._letters, 1), (self._bytes, size_bytes))
        )

    def add(self, producer: str, letters: int, size_bytes: int) -> None:
        """Charge a producer. Negative amounts release a charge."""
        self._letters.add(producer, letters)
        self._bytes.add(producer, size_bytes)
