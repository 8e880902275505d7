"""`meshfold status --expiry`: list the credentials and keys that expire, and who renews them."""

import time
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final, Literal, NoReturn

import typer

from meshfold_mesh.protocol.call import NOTHING, Record
from meshfold_mesh.protocol.grants import GrantRow, list_grants
from meshfold_mesh.protocol.keys import KEY_LIST
from meshfold_mesh.protocol.members import INVITE_LIST, list_members
from meshfold_mesh.protocol.report import Report
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("Expiry", "ExpiryEntry", "show_expiry")

Renewer = Literal["voters", "you", "nobody"]
#: Who renews each kind of connection credential.
_CONNECTION_RENEWERS: Final[dict[str, Renewer]] = {
    "login": "voters",
    "nats_credentials": "you",
    "tls_certificate": "you",
}
#: The end of the year 9999. A member can report a later time, which could not be printed.
_LAST_MS: Final = 253_402_300_799_000


class ExpiryEntry(Record, frozen=True):
    """A credential, grant or key that expires."""

    kind: str
    #: the node that holds it; empty if it belongs to the whole mesh
    node: str
    #: the id of the grant or token
    id: str
    ends_ms: int
    renewed_by: Renewer


class Expiry(Record, frozen=True):
    """The output of `meshfold status --expiry`."""

    #: the items that the voters renew, then the others; each group is sorted by expiry
    ends: list[ExpiryEntry]
    silent: tuple[str, ...]


def show_expiry(call: Invocation) -> NoReturn:
    """Print them, and exit. Those that the voters do not renew come last."""
    state = call.run(_expiry_of)
    call.emit(state, _lines)
    raise typer.Exit(exit_code(state.silent))


async def _expiry_of(node: Node) -> Expiry:
    now_ms = time.time_ns() // 1_000_000
    invites = (await node.admin.query(INVITE_LIST, NOTHING)).invites
    members = [row for row in await list_members(node.admin.query) if not row.retired]
    grants = await list_grants(node.admin.query)
    rotation_ms = (await node.admin.query(KEY_LIST, NOTHING)).next_rotation_ms
    responses = await node.diagnostics.inspector.reports()
    ends = [
        ExpiryEntry("route_keys", "", "", rotation_ms, "voters"),
        *_of_reports(responses.answers, node.diagnostics.inspector.voters),
        *(ExpiryEntry("identity", row.name, "", row.not_after_ms, "voters") for row in members),
        *_of_grants(grants, now_ms),
        *(
            ExpiryEntry("join_token", row.name, row.id, row.expires_ms, "nobody")
            for row in invites
            if row.state == "open"
        ),
    ]
    ends.sort(key=lambda entry: (entry.renewed_by != "voters", entry.ends_ms, entry.node))
    return Expiry(ends, responses.silent)


def _of_reports(reports: Mapping[str, Report], voters: list[str]) -> Iterator[ExpiryEntry]:
    issuer_expiries_ms = [
        report.expires_ms["issuer"]
        for name, report in reports.items()
        if name in voters and "issuer" in report.expires_ms
    ]
    if issuer_expiries_ms:
        yield ExpiryEntry("issuers", "", "", min(issuer_expiries_ms), "voters")
    for name, report in reports.items():
        for kind, renewer in _CONNECTION_RENEWERS.items():
            if kind in report.connection_ends_ms:
                yield ExpiryEntry(kind, name, "", report.connection_ends_ms[kind], renewer)


def _of_grants(grants: list[GrantRow], now_ms: int) -> Iterator[ExpiryEntry]:
    """Yield the expiry of each grant.

    A temporary permission is listed with its final expiry, although the voters renew its grant until then.
    """
    valid = sorted((grant for grant in grants if not grant.revoked), key=lambda grant: grant.not_after_ms)
    newest = {(grant.subject, tuple(grant.capabilities), grant.ends_ms): grant for grant in valid}
    for grant in newest.values():
        if grant.ends_ms is None:
            yield ExpiryEntry("grant", grant.subject, grant.id, grant.not_after_ms, "voters")
        elif now_ms < grant.ends_ms:
            yield ExpiryEntry("grant", grant.subject, grant.id, grant.ends_ms, "nobody")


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
        *no_response_lines(state.silent),
    ]
