"""The query plane: typed queries about a graph, called directly or sent to a route."""

from meshfold.core.query.commands import COMMANDS as COMMANDS
from meshfold.core.query.commands import Audit as Audit
from meshfold.core.query.commands import BufferStats as BufferStats
from meshfold.core.query.commands import Catalog as Catalog
from meshfold.core.query.commands import Command as Command
from meshfold.core.query.commands import CreditStats as CreditStats
from meshfold.core.query.commands import Describe as Describe
from meshfold.core.query.commands import ExplainJoin as ExplainJoin
from meshfold.core.query.commands import Latest as Latest
from meshfold.core.query.commands import OpenPayload as OpenPayload
from meshfold.core.query.commands import Replay as Replay
from meshfold.core.query.commands import Request, command_of
from meshfold.core.query.commands import ShadowOf as ShadowOf
from meshfold.core.query.commands import Subscribers as Subscribers
from meshfold.core.query.commands import Taints as Taints
from meshfold.core.query.commands import Topology as Topology
from meshfold.core.query.commands import Trace as Trace
from meshfold.core.query.commands import Validate as Validate
from meshfold.core.query.commands import Watch as Watch
from meshfold.core.query.commands import Watermark as Watermark
from meshfold.core.query.commands import Writers as Writers
from meshfold.core.query.route_audit import RouteAudit as RouteAudit
from meshfold.core.query.rows import Answer as Answer
from meshfold.core.query.rows import AuditRow as AuditRow
from meshfold.core.query.rows import BoundRow as BoundRow
from meshfold.core.query.rows import CreditRow as CreditRow
from meshfold.core.query.rows import EdgeCreditRow as EdgeCreditRow
from meshfold.core.query.rows import EdgeRow as EdgeRow
from meshfold.core.query.rows import EventRow as EventRow
from meshfold.core.query.rows import GapRow as GapRow
from meshfold.core.query.rows import JoinRow as JoinRow
from meshfold.core.query.rows import LinkRow as LinkRow
from meshfold.core.query.rows import OperatorRow as OperatorRow
from meshfold.core.query.rows import PayloadRow as PayloadRow
from meshfold.core.query.rows import ProblemRow as ProblemRow
from meshfold.core.query.rows import RouteRow as RouteRow
from meshfold.core.query.rows import Row as Row
from meshfold.core.query.rows import ShadowRow as ShadowRow
from meshfold.core.query.rows import TaintRow as TaintRow
from meshfold.core.query.rows import TraceRow as TraceRow
from meshfold.core.query.rows import WatermarkRow as WatermarkRow
from meshfold.core.query.rows import WriterRow as WriterRow
from meshfold.core.query.service import QueryService as QueryService
from meshfold.core.query.service import query_routes

__all__ = (
    "Request",
    "command_of",
    "query_routes",
)
