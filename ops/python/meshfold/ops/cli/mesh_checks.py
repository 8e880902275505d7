"""The checks of `meshfold doctor` on a running mesh. Each is a pure function of what `inspect_mesh` found."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median_low
from typing import Any, Final

from meshfold.core.errors import GrantDenied, MeshfoldError
from meshfold.mesh.base.clock_offset import FAIL_MS, WARN_MS, ahead_ms, offset_text
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.protocol.flow_totals import backlog_text, backlogs_of, behind_text, reader_of
from meshfold.mesh.protocol.subjects import GROUP
from meshfold.ops.cli.ask_all import ask_status, unanswered
from meshfold.ops.cli.groups import groups_of, problems_of
from meshfold.ops.cli.store_check import StoreState, inspect_store, judge_store
from meshfold.security import CLOCK_MS_MAX

__all__ = (
    "MeshState",
    "backlog_check",
    "check",
    "clock_check",
    "failure_checks",
    "fence_check",
    "inspect_mesh",
    "issuer_check",
    "load_check",
    "login_check",
    "member_checks",
    "plaintext_check",
    "server_check",
    "store_check",
    "task_checks",
    "voters_check",
)

#: Messages may have half a MiB, and the login of a node with many grants is long.
PAYLOAD_BYTES_MIN: Final = 1_048_576
#: A reader is behind if its waiting events would take longer than this at its rate.
BACKLOG_S_MAX: Final = 10
#: A queue inside a node is a backlog if it has more events than this, and more than arrive in a second.
WAITING_MAX: Final = 10
#: An event loop that is later than this endangers leases.
DELAY_MS_MAX: Final = 500
LISTED_MAX: Final = 5


def check(name: str, ok: bool, detail: str, fix: str = "", *, warn: bool = False) -> dict[str, Any]:
    """Return the row of a check. `fix` is only included if the check fails or warns."""
    return {
        "name": name,
        "ok": ok,
        "warn": warn and ok,
        "detail": detail,
        "fix": fix if warn or not ok else "",
    }


@dataclass(frozen=True, slots=True)
class MeshState:
    """The state of a mesh as seen by one of its nodes."""

    server: Mapping[str, Any]
    max_payload_bytes: int
    #: whether the server refused a subscription without a grant
    fenced: bool
    answers: Mapping[str, Any]
    #: time here before and after the query, Unix ms
    asked_ms: tuple[int, int]
    routes: tuple[Mapping[str, Any], ...]
    authority_dir: Path | None
    #: weaknesses of this machine's login
    login_faults: tuple[str, ...] = ()
    #: names of the voters
    voters: tuple[str, ...] = ()
    #: how far the clock of this machine is ahead of each voter's, ms
    clock_offsets: Mapping[str, int] = field(default_factory=dict[str, int])
    #: None if nobody was asked
    store: StoreState | None = None
    #: answers to `flow` by node
    flows: Mapping[str, Any] = field(default_factory=dict[str, Any])


async def inspect_mesh(node: Any) -> MeshState:
    """Collect the state of the mesh from a node."""
    session = node.session
    begun_ms = time.time_ns() // 1_000_000
    # All at once, because each of them waits for the nodes that are down.
    everyone, catalog, flow, _ = await asyncio.gather(
        ask_status(node), node.query("catalog"), node.query("flow"), session.clock_check.compare()
    )
    ended_ms = time.time_ns() // 1_000_000
    rows = {row["address"]: row for doc in catalog["answers"].values() for row in doc["routes"]}
    return MeshState(
        server=session.runtime.transport.server,
        max_payload_bytes=session.runtime.transport.max_payload_bytes,
        fenced=await _fenced(session.runtime),
        answers={"answers": everyone.answers, "silent": everyone.silent},
        store=await inspect_store(node),
        flows=flow["answers"],
        asked_ms=(begun_ms, ended_ms),
        clock_offsets=dict(session.clock_check.offsets),
        routes=tuple(rows[address] for address in sorted(rows)),
        authority_dir=session.runtime.context.authority_dir,
        login_faults=tuple(session.runtime.transport.login_faults),
        voters=tuple(voter.name for voter in session.runtime.voters),
    )


async def _fenced(runtime: Runtime) -> bool:
    """Whether the server refuses a subscription to the inbox of another node."""
    subject = f"{runtime.subjects.inbox(bytes(8))}.>"
    try:
        probe = await runtime.transport.subscribe(subject, lambda message: None)
    except GrantDenied:
        return True
    await probe.close()
    return False


def server_check(found: MeshState) -> dict[str, Any]:
    """Check the NATS server: version, name and maximum message size."""
    said = found.server
    detail = f"nats-server {said.get('version')} {said.get('server_name')}, messages to {found.max_payload_bytes} bytes"
    if said.get("cluster"):
        detail += f", cluster {said['cluster']}"
    return check(
        "broker",
        found.max_payload_bytes >= PAYLOAD_BYTES_MIN,
        detail,
        f"set max_payload to {PAYLOAD_BYTES_MIN} or more",
    )


def store_check(found: MeshState) -> dict[str, Any]:
    """Report which failures durable routes survive. A mesh works without JetStream, so this only warns."""
    detail, fix = judge_store(found.server, found.store) if found.store else ("not asked", "")
    return check("store", True, detail, fix, warn=bool(fix))


def fence_check(found: MeshState) -> dict[str, Any]:
    """Report whether the server enforces permissions. Frames are sealed and signed either way."""
    if found.fenced:
        return check(
            "fences", True, "the server's permissions follow the grants, and every frame is sealed and signed"
        )
    return check(
        "fences",
        True,
        "the inner fence alone holds: the server lets every login subscribe to everything. Frames stay sealed and"
        " signed; subjects, sizes and timing are open to whoever may connect. A server with the configuration that"
        " `meshfold init` writes has both fences",
    )


def login_check(found: MeshState) -> dict[str, Any]:
    """Check that the login at the server is bound to its holder and expires."""
    return check(
        "login",
        not found.login_faults,
        f"the login at the server {' and '.join(found.login_faults)}"
        if found.login_faults
        else "the login at the server is its holder's alone, and ends",
        "mint a user JWT with an expiry, and not as a bearer token",
    )


def clock_check(found: MeshState) -> dict[str, Any]:
    """Compare the clock of this machine with those of the voters and the other nodes."""
    if not found.clock_offsets and not found.answers["answers"]:
        return check("clocks", False, "not compared: no voter answers", "is a voter running?")
    offsets = dict(found.clock_offsets)
    for name, document in found.answers["answers"].items():
        # Both are lower bounds of the offset, so the larger one is closer to it.
        offset_ms = ahead_ms(found.asked_ms[0], int(document["now_ms"]), found.asked_ms[1])
        offsets[name] = max(offset_ms, offsets.get(name, 0), key=abs)
    # If this clock differs from most others, this one is wrong.
    ours = median_low(found.clock_offsets.values() or offsets.values())
    where, worst = max(offsets.items(), key=lambda one: abs(one[1]))
    wrong = f"the clock of {where}"
    if abs(ours) >= WARN_MS:
        wrong = "this machine's clock"
        worst = ours
        detail = f"this machine's clock is {offset_text(ours)} the voters'"
    elif abs(worst) >= WARN_MS:
        detail = f"this machine's clock is {offset_text(worst)} that of {where}"
    else:
        detail = f"at most {abs(worst)} ms apart" + (f", {where}" if worst else "")
    fix = f"set {wrong}, best by NTP: beyond {CLOCK_MS_MAX // 1000} s what is published is refused"
    return check("clocks", abs(worst) < FAIL_MS, detail, fix, warn=abs(worst) >= WARN_MS)


def plaintext_check(found: MeshState) -> dict[str, Any]:
    """List the routes that are declared as plaintext. They are allowed."""
    plain = [str(row["route"]) for row in found.routes if row["secrecy"] == "none"]
    return check("plaintext", True, ", ".join(plain) or "no route")


def issuer_check(authority_dir: Path | None, now_ms: int) -> dict[str, Any] | None:
    """Check the expiry of the issuer's certificate if this machine has the issuer."""
    if authority_dir is None:
        return None
    from meshfold.mesh.member.enrolment import AuthorityFolder

    fix = (
        f"meshfold renew --dir {authority_dir.parent}, with the --key-file or the passphrase of the root key"
    )
    try:
        authority = AuthorityFolder.open(authority_dir)
    except MeshfoldError as error:
        return check("keys", False, error.what, error.fix)
    days = (authority.issuer.certificate.not_after_ms - now_ms) // 86_400_000
    return check("keys", not authority.due(now_ms), f"the issuer's certificate holds for {days} days", fix)


def voters_check(found: MeshState) -> dict[str, Any]:
    """Check that the voters of the control log answer and have a leader."""
    groups, wrong = groups_of(found.answers["answers"], found.voters)
    control = next(group for group in groups if group["group"] == GROUP)
    voters = control.get("voters", [])
    return check(
        "voters",
        not wrong,
        "; ".join(wrong) or f"{control['leader']} leads {', '.join(voters)} in term {control['term']}",
        "start the voters that are away; if one is lost for good: meshfold voter replace OLD NEW --key-file FILE",
    )


def backlog_check(flows: Mapping[str, Any]) -> dict[str, Any]:
    """Warn of routes whose events wait, and move slowly or not at all."""
    behind = [
        f"{row['pending']} events of {row['route']} wait for {name}, which gets {row['rate_hz']:.1f}/s"
        for name, answer in flows.items()
        for row in answer["routes"]
        if not row["ended"] and row["pending"] > BACKLOG_S_MAX * max(1, row["rate_hz"])
    ]
    behind += dict.fromkeys(
        f"{reader_of(name, row)} reads {row['route']} {behind_text(row)}"
        for name, answer in flows.items()
        for row in answer["routes"]
        if row.get("behind_s", 0.0) > BACKLOG_S_MAX or row.get("behind_unknown")
    )
    behind += map(backlog_text, backlogs_of(flows))
    for name, answer in flows.items():
        rates = {row["route"]: row["rate_hz"] for row in answer["routes"]}
        behind += [
            f"{row['waiting']} events of {row['route']} wait in a {row['kind']} of {name}"
            for row in answer.get("local", ())
            if row.get("waiting", 0) > max(WAITING_MAX, rates.get(row["route"], 0))
        ]
    fix = "run `meshfold top --sort lag`. A reader is too slow if it is behind, has a queue or has credit 0. Otherwise look at the producer and the broker"
    return check(
        "backlog", True, "; ".join(behind[:LISTED_MAX]) or "no reader reports one", fix, warn=bool(behind)
    )


def load_check(statuses: Mapping[str, Any]) -> dict[str, Any]:
    """Warn of nodes whose event loop was late recently."""
    late = [
        f"the event loop of {name} was {status['delay_ms']} ms late"
        for name, status in statuses.items()
        if status.get("delay_ms", 0) > DELAY_MS_MAX
    ]
    fix = "move calls that block to a thread, run apps outside the voters, or relieve the machine"
    return check(
        "load", True, "; ".join(late[:LISTED_MAX]) or "no node reports a delay", fix, warn=bool(late)
    )


def failure_checks(statuses: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Warn of nodes whose observers or operators have raised exceptions. If there are none, there is no such check."""
    failed = [f"{one['failures']} at {name}" for name, one in statuses.items() if one.get("failures")]
    detail = f"exceptions in observers or operators since the start: {', '.join(failed[:LISTED_MAX])}"
    return [check("failures", True, detail, "read the log of the node", warn=True)] if failed else []


def task_checks(statuses: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Warn of tasks that have lost something. Their counters outlast a takeover. If there are none, there is no such check."""
    lost = [
        f"{row['work']}/{row['task']}: {count} {what}"
        for status in statuses.values()
        for row in status.get("work", ())
        for what, count in _losses(Counter(row["counters"])).items()
        if count > 0
    ]
    detail = f"since the work was first declared: {', '.join(lost[:LISTED_MAX])}"
    return [check("tasks", True, detail, "read the logs of the nodes that ran it", warn=True)] if lost else []


def _losses(counters: Counter[str]) -> dict[str, int]:
    return {
        "exceptions": counters["failed"],
        "events missed in the store": counters["missed"] - counters["recovered"],
        "commits lost": counters["lost_commits"],
    }


def member_checks(found: MeshState) -> list[dict[str, Any]]:
    """Check that all nodes answer and report no problems."""
    answers = found.answers
    problems = sorted(problems_of(answers["answers"], found.voters))
    return [
        check(
            "mesh",
            not answers["silent"] and bool(answers["answers"]),
            "; ".join((f"{len(answers['answers'])} nodes answer", *unanswered(answers["silent"]))),
            "check the process, the network and the log of each node that does not answer",
        ),
        check("members", not problems, "; ".join(problems) or "no problem is reported"),
        *failure_checks(answers["answers"]),
        *task_checks(answers["answers"]),
    ]
