"""Property 3: nobody reads, writes or leads without permission at that time."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from testing.tests.life.model.history import FILE, History, Led, Permission, Written
from testing.tests.life.model.violation import REVOKE_S, Violation


def check_permissions(history: History) -> Iterator[Violation]:
    for read in history.reads:
        # A node may keep, and still fetch, what was published while it had the right.
        if not _held(history, read.node, "read", history.readings[read.reading].at, read.at):
            yield Violation(
                "read without permission", read.node, f"reading {read.reading} at {read.at:.0f} s"
            )
    # The line PC gets its readings from the scale, and not from their gateways.
    for row in (row for row in history.handled if row.consumer != FILE):
        reading = history.readings.get(row.reading)
        if reading is not None and not _held(history, reading.gateway, "publish", reading.at, row.at):
            detail = f"{row.consumer} took reading {row.reading} of {reading.at:.0f} s"
            yield Violation("published without permission", reading.gateway, detail)
    for write in history.writes:
        if not _held(history, write.node, "write", write.at, write.at):
            yield Violation("wrote without permission", write.node, f"at {write.at:.0f} s")
    for lead in history.leads:
        if not _held(history, lead.node, "lead", lead.at, lead.at):
            yield Violation("led without permission", lead.node, f"at {lead.at:.0f} s")
    for withdrawal in history.withdrawals:
        if withdrawal.rotations_after <= withdrawal.rotations_before:
            yield Violation("kept its keys", withdrawal.site, f"it lost the route at {withdrawal.at:.0f} s")
    yield from _check_tokens("two leaders", history.leads)
    yield from _check_tokens("a former leader wrote", history.writes)
    if len({write.request for write in history.writes}) < len(history.writes):
        yield Violation("written twice", "setpoint", "the device got a request again")


def _held(history: History, node: str, permission: Permission, begin: float, end: float) -> bool:
    """Return whether a node had a right at some time from `begin` to `end`,
    or so shortly before that not all knew.
    """
    changes = [
        change for change in history.permissions if (change.node, change.permission) == (node, permission)
    ]
    before = [change.held for change in changes if change.at <= begin - REVOKE_S]
    since = [change.held for change in changes if begin - REVOKE_S < change.at <= end]
    return any([*before[-1:], *since])


def _check_tokens(kind: str, acts: Sequence[Led | Written]) -> Iterator[Violation]:
    for earlier, later in pairwise(acts):
        if later.token < earlier.token or (later.token == earlier.token and later.node != earlier.node):
            detail = (
                f"{later.node} with token {later.token} at {later.at:.1f} s,"
                f" after {earlier.node} with {earlier.token}"
            )
            yield Violation(kind, "setpoint", detail)
