"""`Summary`: what `meshfold up` shows while it runs, and prints at its end."""

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.lineage import Cause
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_mesh.protocol.traces import NO_TRACE, Trace

__all__ = ("BrokerView", "ControlLeader", "DeniedAction", "NoCause", "ProcessSummary", "Summary", "Takeover")


class ProcessSummary(Record, frozen=True):
    """The process of a node. All fields except `pid` are empty until the node has reported them."""

    pid: int | None
    name: str = ""
    id: str = ""
    incarnation: str = ""


class DeniedAction(Record, frozen=True):
    """An action that the outsider attempted and that was denied."""

    node: str
    route: str
    action: str
    code: str
    error: str


class ControlLeader(Record, frozen=True):
    """The leader of the control log."""

    group: str
    node: str | None
    term: int
    token: str | None
    voters: tuple[str, ...]


class BrokerView(Record, frozen=True):
    """The counts of the wire tap: frames, leaked values of encrypted routes, and values of the plaintext
    route.
    """

    version: str
    frames_seen: int
    plaintext_found: int
    control_found: int


class Takeover(Record, frozen=True):
    """The leader of the workers was killed, and the other worker took over after this many seconds."""

    killed: str
    successor: str
    seconds: float


class NoCause(Record, frozen=True, kw_only=True):
    """A placeholder for a tree of causes that could not be fetched."""

    event: None = None
    causes: tuple[()] = ()
    error: str = ""


class Summary(Record, frozen=True, kw_only=True):
    """The state of the mesh. `why` and `trace` are those of one event, and only the last summary has them."""

    ready_s: float
    nodes: list[ProcessSummary]
    routes: list[FlowRow]
    unexplained: int
    refused: list[DeniedAction]
    leader: ControlLeader
    #: None for an empty mesh, which has no wire tap
    broker: BrokerView | None
    problems: list[str]
    warnings: list[str]
    why: Cause | NoCause = NoCause()
    trace: Trace = NO_TRACE
    #: None without `--tour`
    takeover: Takeover | None = None

    @property
    def holds(self) -> bool:
        """Whether every lost event was counted.

        In the demo, events must also arrive, and none be readable at the broker.
        """
        if self.broker is None:
            return self.unexplained == 0
        return (
            any(row.delivered for row in self.routes)
            and self.unexplained == 0
            and self.broker.plaintext_found == 0
            and self.broker.control_found >= 1
        )
