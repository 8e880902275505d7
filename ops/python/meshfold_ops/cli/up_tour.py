"""The text of `meshfold up --tour`, which tells a newcomer what the demo has just done."""

import shlex
import sys
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING, Final

from meshfold_mesh.protocol.lineage import Cause
from meshfold_ops.cli.why import cause_lines

if TYPE_CHECKING:
    from meshfold_ops.demo.summary import BrokerView, Summary

__all__ = ("encryption_text", "tour_lines")

_WIDTH: Final = 100
_JAEGER: Final = (
    "docker run --detach --publish 127.0.0.1:16686:16686 --publish 127.0.0.1:4318:4318"
    " jaegertracing/jaeger:2.12.0"
)


def encryption_text(broker: BrokerView) -> str:
    """Say what the wire tap in front of the broker could read."""
    if broker.plaintext_found:
        return f"The broker could read {broker.plaintext_found} values that should have been encrypted."
    if not broker.control_found:
        return "The broker has not forwarded enough frames to tell what it can read."
    return (
        f"The broker forwarded {broker.frames_seen} frames, and could not read any encrypted value in them."
        f" The same search did find {broker.control_found} values of the one route that is not encrypted."
    )


def tour_lines(summary: Summary) -> list[str]:
    """Return the four things that have happened, and the commands to run next."""
    assert summary.broker is not None
    program = shlex.quote(sys.argv[0]) if Path(sys.argv[0]).name == "meshfold" else "meshfold"
    encryption = "The node edge measures this machine, and sends the values to the node hub through NATS."
    return [
        "",
        *_section("1. Encryption.", f"{encryption} {encryption_text(summary.broker)}"),
        *_section("2. Permissions.", _denial_text(summary)),
        *_section("3. Failover.", _takeover_text(summary)),
        *_lineage_lines(summary),
        "The mesh keeps running. To open the web console, run this in another terminal:",
        f"   {program} ui",
        "To see its traces in Jaeger, at http://127.0.0.1:16686, press Ctrl-C and run:",
        f"   {_JAEGER}",
        f"   {program} up --otlp http://127.0.0.1:4318",
    ]


def _section(title: str, text: str) -> list[str]:
    return [*textwrap.wrap(f"{title} {text}", _WIDTH, subsequent_indent="   "), ""]


def _denial_text(summary: Summary) -> str:
    if not (denied := next((action for action in summary.refused if action.route), None)):
        return "The node without a grant was not denied anything."
    return f"The node {denied.node} tried to read {denied.route}. It has no grant for that, and was denied."


def _takeover_text(summary: Summary) -> str:
    if (takeover := summary.takeover) is None:
        return "No worker took over as the leader in time."
    return (
        f"Two workers elected {takeover.killed} as their leader, which was then killed with SIGKILL."
        f" Its lease expired, and {takeover.successor} took over after {takeover.seconds:.1f} s."
    )


def _lineage_lines(summary: Summary) -> list[str]:
    if not isinstance(summary.why, Cause):
        return _section("4. Lineage.", f"The hub has not derived a value yet. {summary.why.error}")
    text = "The hub derived a value from two measurements. `meshfold why` shows its causes:"
    return [*_section("4. Lineage.", text)[:-1], *cause_lines(summary.why, "   "), ""]
