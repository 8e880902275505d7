"""Limits the voters' memory that each member can fill with records.

The records are those of its routes, writers, tasks and rewinds. Each is charged to an *account*: a member
together with its replicas, or `@SITE` for the routes of another site. An account may use half of the bytes,
routes and readers that the other accounts leave free. A member without a role gets fewer bytes. The
declarations of live routes have a budget of their own, so that they cannot displace durable routes.

The charges are derived from the records alone, so they are the same after a restart and on the next leader.
An account at its quota can still redeclare and update what it already has.
"""

import contextlib
from collections import Counter
from collections.abc import Generator
from typing import Final, NamedTuple

from meshfold_consensus import Command, Op
from meshfold_consensus.raft_log import RaftLog
from meshfold_mesh.member.budgets import Budgets
from meshfold_mesh.protocol.limits import (
    CONSUMERS,
    LIVE_RECORD_BYTES,
    NO_ROLE_RECORD_BYTES,
    RECORD_BYTES,
    REWIND_RECORD_BYTES,
    ROUTES,
)
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.site_names import account_of, is_mirror
from meshfold_mesh.voter.state.record_payers import Payer, kind_of
from meshfold_mesh.voter.state.rules_log import RulesLog
from meshfold_mesh.voter.store.catalog.keys_record import KEYS_RECORD
from meshfold_mesh.voter.store.catalog.store_catalog import (
    GROUPS_RECORD,
    LIVE,
    NUMBERS_RECORD,
    PREFIX,
    ROUTE_RECORD,
    TASK_RECORD,
    WRITER_RECORD,
)
from meshfold_security import Identity

__all__ = ("RecordQuotas", "account_for")

#: The charge for a route without its schemas, for a task, and for each of its inputs.
#: Their counters vary in size.
ROUTE_BYTES: Final = 512
LIVE_ROUTE_BYTES: Final = 256
READER_BYTES: Final = 512
INPUT_BYTES: Final = 128
#: The resume point of a task is charged beyond this size.
RESUME_BYTES: Final = 2048
#: A writer's record is always replaced up to this size, because renewing its grants must not block the
#: writer.
WRITER_BYTES: Final = 4096


class _Charge(NamedTuple):
    account: str
    #: a key of `RecordQuotas._budgets`
    resource: str
    amount: int


def account_for(address: str, node: str) -> str:
    """Return the account that pays for what a node declares about a route."""
    return account_of(address, member_of(node))


def _charges(key: str, value: bytes) -> list[_Charge]:
    """Return what a record below `PREFIX` costs."""
    kind, _, name = key.removeprefix(PREFIX).partition("/")
    if kind == "route":
        route = ROUTE_RECORD.decode(value)
        schemas_bytes = sum(map(len, (*route.schemas, route.outline)))
        if route.delivery == LIVE:
            return [_Charge(route.payer, "live", LIVE_ROUTE_BYTES + schemas_bytes)]
        return [
            _Charge(route.founder, "routes", 1),
            _Charge(route.payer, "bytes", ROUTE_BYTES + schemas_bytes),
        ]
    if kind == "writer":
        writer = Identity.parse(WRITER_RECORD.decode(value).identity)
        return [_Charge(account_for(name.rpartition("/")[0], writer.name), "bytes", len(key) + len(value))]
    if kind in ("groups", "numbers"):
        node = (GROUPS_RECORD if kind == "groups" else NUMBERS_RECORD).decode(value).node
        return [_Charge(account_for(name.rpartition("/")[0], node), "bytes", len(key) + len(value))]
    if kind == "superseded":
        address, _, account = name.rpartition("/")
        return [_Charge(account, "site rewinds" if is_mirror(address) else "rewinds", len(key) + len(value))]
    if kind == "keys":
        return [_Charge(member_of(KEYS_RECORD.decode(value).node), "bytes", len(key) + len(value))]
    if kind == "consumer":
        task = TASK_RECORD.decode(value)
        member = member_of(task.node)
        size_bytes = READER_BYTES + sum(INPUT_BYTES + len(route) for route in task.routes)
        size_bytes += max(0, len(task.resume) - RESUME_BYTES)
        return [_Charge(member, "readers", 1), _Charge(member, "bytes", size_bytes)]
    return []


class RecordQuotas:
    """The accounts, as far as this voter has applied the log."""

    def __init__(self, log: RaftLog, rules: RulesLog, budgets: Budgets) -> None:
        self._log = log
        self._rules = rules
        #: by resource. They include the records that are being written
        self._budgets = {
            "bytes": budgets.create(RECORD_BYTES),
            "live": budgets.create(LIVE_RECORD_BYTES),
            "routes": budgets.create(ROUTES),
            "readers": budgets.create(CONSUMERS),
            "rewinds": budgets.create(REWIND_RECORD_BYTES),
            "site rewinds": budgets.create(REWIND_RECORD_BYTES),
        }
        self._without_role = budgets.create(NO_ROLE_RECORD_BYTES)
        log.state.observe(PREFIX, lambda key, value, times: self._add(_charges(key, value), times))
        #: the keys of the records in `reserved`
        self._reserved = Counter[str]()
        log.admit = self._admit

    def _admit(self, command: Command) -> contextlib.AbstractContextManager[None]:
        """Check that a write has a payer, and charge a new record that its writer has not reserved.

        The voters can always update a record, for example to end a membership of an account at its quota.
        """
        key = command.key
        is_charged = command.op is not Op.DELETE and kind_of(key).payer is Payer.ACCOUNT
        if not is_charged or key in self._log.state.values or key in self._reserved:
            return contextlib.nullcontext()
        return self.reserved((key.removeprefix(PREFIX), command.value))

    def _add(self, charges: list[_Charge], times: int) -> None:
        for account, resource, amount in charges:
            self._budgets[resource].add(account, times * amount)

    @contextlib.contextmanager
    def reserved(self, *records: tuple[str, bytes]) -> Generator[None]:
        """Reserve space for records until they are written, for all of them or for none.

        :param records: each encoded, with its key below `PREFIX`
        :raises TooLarge: if an account would exceed its quota
        """
        growth: Counter[tuple[str, str]] = Counter()
        for name, value in records:
            key = PREFIX + name
            known = self._log.state.values.get(key)
            if known is not None and name.startswith("writer/") and len(value) <= WRITER_BYTES:
                continue
            for account, resource, amount in _charges(key, value):
                growth[account, resource] += amount
            for account, resource, amount in () if known is None else _charges(key, known.value):
                growth[account, resource] -= amount
        charges = [_Charge(*whose, amount) for whose, amount in growth.items() if amount > 0]
        for charge in charges:
            self._check(charge)
        keys = Counter(PREFIX + name for name, _ in records)
        self._reserved += keys
        self._add(charges, 1)
        try:
            yield
        finally:
            self._add(charges, -1)
            self._reserved -= keys

    def _check(self, charge: _Charge) -> None:
        account, resource, amount = charge
        budget = self._budgets[resource]
        usage = budget.used(account) + amount
        if resource in ("bytes", "live") and not self._rules.is_trusted(account):
            self._without_role.require(account, usage)
        budget.require(account, usage)
