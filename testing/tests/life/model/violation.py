"""`Violation`: a broken promise. And the times within which the promises must be kept."""

from typing import Final, NamedTuple

#: Seconds without trouble within which a confirmed reading is handled, and the setpoint is written again.
CATCH_UP_S: Final = 45.0
#: Seconds within which a gateway with power and a disk gets a reading onto that disk,
#: with or without a network.
RECORD_S: Final = 45.0
#: Seconds within which a sink gets a reading of its own node, with or without a network.
OWN_EVENT_S: Final = 5.0
#: Seconds within which a handler saves its offset while nothing disturbs it.
SAVE_S: Final = 1.0
#: Seconds after which `status` shows a fault.
SHOW_S: Final = 12.0
#: Seconds without trouble after which `status` is clean.
CLEAR_S: Final = 45.0
#: Seconds after which all nodes know that a right has ended.
REVOKE_S: Final = 3.0


class Violation(NamedTuple):
    """`kind` and `subject` are the same whenever the same fault is found. `detail` is about this run."""

    kind: str
    subject: str
    detail: str

    @property
    def name(self) -> str:
        return f"{self.kind}: {self.subject}"

    def __str__(self) -> str:
        return f"{self.name}: {self.detail}"
