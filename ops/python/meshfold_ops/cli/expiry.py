"""`meshfold expiry`: everything in a mesh that has an end, and who renews it."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final, Literal

import typer

from meshfold_mesh.protocol.call import NOTHING, Record
from meshfold_mesh.protocol.grants import GRANT_LIST, GrantRow
from meshfold_mesh.protocol.keys import KEY_LIST
from meshfold_mesh.protocol.members import INVITE_LIST, MEMBER_LIST
from meshfold_mesh.protocol.report import Report
from meshfold_ops.cli.ask_all import exit_code, unanswered
from meshfold_ops.cli.options import Invocation, on_mesh

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("Ending", "Expiry", "expiry")

Renewer = Literal["voters", "you", "nobody"]
#: Who renews what a node connects with.
_CONNECTION_RENEWERS: Final[dict[str, Renewer]] = {
    "login": "voters",
    "nats_credentials": "you",
    "tls_certificate": "you",
}
#: The end of the year 9999. A member can report a later time, which could not be printed.
_LAST_MS: Final = 253_402_300_799_000


class Ending(Record, frozen=True):
    """One thing that has an end."""

    kind: str
    #: the node that has it; empty if it belongs to the whole mesh
    node: str
    #: of a grant or a token
    id: str
    ends_ms: int
    renewed_by: Renewer


class Expiry(Record, frozen=True):
    """What `meshfold expiry` prints."""

    #: first what the voters renew, then the rest; each in the order of the ends
    ends: list[Ending]
    silent: tuple[str, ...]


@on_mesh
def expiry(call: Invocation) -> None:
    """List everything that has an end, and who renews it; exit code 1 if a node did not answer.

    What the voters do not renew comes last. Logins and TLS certificates are listed only for the
    nodes that run.

    Example: meshfold expiry --json
    """
    state = call.run(_expiry_of)
    call.emit(state, _lines)
    raise typer.Exit(exit_code(state.silent))


async def _expiry_of(node: Node) -> Expiry:
    now_ms = time.time_ns() // 1_000_000
    invites = (await node.admin.query(INVITE_LIST, NOTHING)).invites
    members = [row for row in (await node.admin.query(MEMBER_LIST, NOTHING)).nodes if not row.retired]
    grants = (await node.admin.query(GRANT_LIST, NOTHING)).grants
    rotation_ms = (await node.admin.query(KEY_LIST, NOTHING)).next_rotation_ms
    everyone = await node.diagnostics.inspector.reports()
    ends = [
        Ending("route_keys", "", "", rotation_ms, "voters"),
        *_of_reports(everyone.answers, node.diagnostics.inspector.voters),
        *(Ending("identity", row.name, "", row.not_after_ms, "voters") for row in members),
        *_of_grants(grants, now_ms),
        *(
            Ending("join_token", row.name, row.id, row.expires_ms, "nobody")
            for row in invites
            if row.state == "open"
        ),
    ]
    ends.sort(key=lambda ending: (ending.renewed_by != "voters", ending.ends_ms, ending.node))
    return Expiry(ends, everyone.silent)


def _of_reports(reports: Mapping[str, Report], voters: list[str]) -> Iterator[Ending]:
    terms_ms = [
        report.expires_ms["issuer"]
        for name, report in reports.items()
        if name in voters and "issuer" in report.expires_ms
    ]
    if terms_ms:
        yield Ending("issuers", "", "", min(terms_ms), "voters")
    for name, report in reports.items():
        for kind, renewer in _CONNECTION_RENEWERS.items():
            if kind in report.connection_ends_ms:
                yield Ending(kind, name, "", report.connection_ends_ms[kind], renewer)


def _of_grants(grants: list[GrantRow], now_ms: int) -> Iterator[Ending]:
    """A right with an end is listed with that end, though the voters renew its grant until then."""
    valid = sorted((grant for grant in grants if not grant.revoked), key=lambda grant: grant.not_after_ms)
    newest = {(grant.subject, tuple(grant.capabilities), grant.ends_ms): grant for grant in valid}
    for grant in newest.values():
        if grant.ends_ms is None:
            yield Ending("grant", grant.subject, grant.id, grant.not_after_ms, "voters")
        elif now_ms < grant.ends_ms:
            yield Ending("grant", grant.subject, grant.id, grant.ends_ms, "nobody")


def _lines(state: Expiry) -> list[str]:
    from meshfold_security.identity import utc

    names = [
        " ".join(filter(None, (row.kind.replace("_", " "), row.id[:12], row.node and f"of {row.node}")))
        for row in state.ends
    ]
    width = max(map(len, names), default=0)
    return [
        *(
            f"{name:<{width}}  until {utc(min(row.ends_ms, _LAST_MS))}  renewed by {row.renewed_by}"
            for name, row in zip(names, state.ends, strict=True)
        ),
        *unanswered(state.silent),
    ]
