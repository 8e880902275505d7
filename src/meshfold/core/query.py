"""The query plane: typed queries about a graph, called directly or sent to a route."""

from meshfold_core.query.commands import COMMANDS as COMMANDS
from meshfold_core.query.commands import Audit as Audit
from meshfold_core.query.commands import BufferStats as BufferStats
from meshfold_core.query.commands import Catalog as Catalog
from meshfold_core.query.commands import Command as Command
from meshfold_core.query.commands import CreditStats as CreditStats
from meshfold_core.query.commands import Describe as Describe
from meshfold_core.query.commands import ExplainJoin as ExplainJoin
from meshfold_core.query.commands import Latest as Latest
from meshfold_core.query.commands import OpenPayload as OpenPayload
from meshfold_core.query.commands import Replay as Replay
from meshfold_core.query.commands import Request, command_of
from meshfold_core.query.commands import ShadowOf as ShadowOf
from meshfold_core.query.commands import Subscribers as Subscribers
from meshfold_core.query.commands import Taints as Taints
from meshfold_core.query.commands import Topology as Topology
from meshfold_core.query.commands import Trace as Trace
from meshfold_core.query.commands import Validate as Validate
from meshfold_core.query.commands import Watch as Watch
from meshfold_core.query.commands import Watermark as Watermark
from meshfold_core.query.commands import Writers as Writers
from meshfold_core.query.route_audit import RouteAudit as RouteAudit
from meshfold_core.query.rows import AuditRow as AuditRow
from meshfold_core.query.rows import BoundRow as BoundRow
from meshfold_core.query.rows import CreditRow as CreditRow
from meshfold_core.query.rows import EdgeCreditRow as EdgeCreditRow
from meshfold_core.query.rows import EdgeRow as EdgeRow
from meshfold_core.query.rows import EventRow as EventRow
from meshfold_core.query.rows import GapRow as GapRow
from meshfold_core.query.rows import JoinRow as JoinRow
from meshfold_core.query.rows import LinkRow as LinkRow
from meshfold_core.query.rows import OperatorRow as OperatorRow
from meshfold_core.query.rows import PayloadRow as PayloadRow
from meshfold_core.query.rows import ProblemRow as ProblemRow
from meshfold_core.query.rows import QueryResponse as QueryResponse
from meshfold_core.query.rows import RouteRow as RouteRow
from meshfold_core.query.rows import Row as Row
from meshfold_core.query.rows import ShadowRow as ShadowRow
from meshfold_core.query.rows import TaintRow as TaintRow
from meshfold_core.query.rows import TraceRow as TraceRow
from meshfold_core.query.rows import WatermarkRow as WatermarkRow
from meshfold_core.query.rows import WriterRow as WriterRow
from meshfold_core.query.service import QueryService as QueryService
from meshfold_core.query.service import query_routes

__all__ = (
    "Request",
    "command_of",
    "query_routes",
)
