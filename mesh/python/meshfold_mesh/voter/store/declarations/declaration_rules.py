"""Decides what a writer's declaration does to the record of a route: create it, match it, or change it.

A node that may publish creates a missing declaration. It may change one if the route is under its own name,
if it holds DECLARE, or if it is the route's only writer. Any other difference is a conflict, except a schema
that the route had earlier, another retention and a smaller `lazy_bytes`: the writer is accepted, and the
record stays as it is. Creating a declaration gives no right to change it, because a device that comes first
would control the routes of everybody else. Nor may any writer add a compatible schema, with which it would
choose what the HTTP API validates.
"""

import os
from collections.abc import Callable
from typing import Final

from msgspec import structs

from meshfold_consensus import Token
from meshfold_core.errors import Fenced, MeshfoldError, SchemaMismatch, WiringError
from meshfold_core.model.address import Address, escape_token
from meshfold_core.model.registry import Action
from meshfold_core.model.route import LAZY_BYTES_MAX
from meshfold_core.schema.changes import StepBudget
from meshfold_core.schema.codec import one_line
from meshfold_core.schema.descriptor import parse_description
from meshfold_mesh.protocol.latest_routes import HISTORY_AND_LATEST
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.protocol.store import DeclareRoute, Retention
from meshfold_mesh.rpc.request_work import RequestWork, work_of
from meshfold_mesh.rules.secrecy import missing_secrecy_rule
from meshfold_mesh.rules.verbs import advice
from meshfold_mesh.voter.store.catalog.record_quotas import account_for
from meshfold_mesh.voter.store.catalog.store_catalog import LIVE, RouteRecord, StoreCatalog
from meshfold_mesh.voter.store.declarations.schemas import admit_schema
from meshfold_security import GrantStore, Identity
from meshfold_security.secrecy_rules import allowed_until

__all__ = ("DeclarationRules",)

#: The earlier schemas of a live route that writers may still use, as they do during a rolling upgrade.
LIVE_SCHEMAS_MAX: Final = 3


class DeclarationRules:
    """Computes records. The caller has checked that the sender may publish, and saves the result."""

    def __init__(self, book: GrantStore, catalog: StoreCatalog, request_work: RequestWork) -> None:
        self._book = book
        self._catalog = catalog
        self._rules = catalog.rules
        self._request_work = request_work

    def record(
        self,
        sender: Identity,
        address: Address,
        query: DeclareRoute,
        known: RouteRecord | None,
        is_used: Callable[[bytes], bool] = lambda schema_id: False,
    ) -> RouteRecord:
        """Return the record of a route after a writer's declaration.

        :param is_used: returns whether stored events have the schema with an id
        :raises WiringError: if the storage, the secrecy, `lazy_bytes` or the election conflicts with it
        :raises SchemaMismatch: if the schema does, or in the same cases as `admit_schema`
        :raises Fenced: if another writer has presented a newer token
        :raises GrantDenied: if no rule allows the secrecy
        """
        token = Token.parse(query.token) if query.token else Token("", 0)
        if known is None:
            return self._changed(sender, address, query, token, None, is_used)
        _check_fits(sender, address, query, token, known)
        if known.has_one_writer and not self._replaces(sender, address, known.founder):
            known = structs.replace(known, has_one_writer=False)
        may_change = known.has_one_writer or self._may_change(sender, address)
        if may_change and not query.must_match:
            return self._changed(sender, address, query, token, known, is_used)
        if (difference := _difference(query, token, known)) is None:
            return structs.replace(known, token=token.number)
        if query.must_match:
            fix = "its declaration has changed, so use the new one"
        else:
            fix = (
                f"declare it in the same way; {advice(member_of(sender.name), Action.DECLARE, address.text)}"
            )
        raise _conflict(sender, address, known, *difference, fix)

    def _may_change(self, sender: Identity, address: Address) -> bool:
        # The only writers of checkpoints and of mirrors are nodes that replace each other.
        return (
            address.layer in ("internal", "site")
            or address.tokens[2] == escape_token(member_of(sender.name))
            or self._book.probe(sender.tag, Action.DECLARE, address).allowed
        )

    def _replaces(self, sender: Identity, address: Address, founder: str) -> bool:
        """Return whether the sender is the founder, or runs the same consumers in the same role."""
        return account_for(address.text, sender.name) == founder or any(
            role.has(founder) and any(verb == "runs" for verb, _ in role.permissions)
            for role in self._rules.current.roles_of(sender.name)
        )

    def _changed(
        self,
        sender: Identity,
        address: Address,
        query: DeclareRoute,
        token: Token,
        known: RouteRecord | None,
        is_used: Callable[[bytes], bool],
    ) -> RouteRecord:
        # The writers of an earlier declaration continue, and encrypt their events if its rule has ended.
        is_new_secrecy = query.secrecy not in ("sealed", known and known.secrecy)
        if is_new_secrecy and not allowed_until(self._rules.secrecy, query.secrecy, address):
            raise missing_secrecy_rule(sender.name, address, query.secrecy)
        account = account_for(address.text, sender.name)
        stored = known if known is not None and known.delivery != LIVE else None
        schemas, outline = self._schemas(sender, query, known, is_used)
        wanted = Retention(*structs.astuple(query.retention))
        record = RouteRecord(
            query.delivery,
            self._retention(address, query.delivery, wanted, stored),
            query.secrecy,
            b"" if query.delivery == LIVE else os.urandom(32) if stored is None else stored.secret,
            account if known is None else known.founder,
            account,
            token.election,
            token.number,
            schemas=schemas,
            outline=outline,
            pinned=stored is not None and stored.pinned,
            large_schema_id=query.large_schema_id or b"",
            author=account,
            has_one_writer=known is None or known.has_one_writer,
            home_retention=wanted if is_mirror(query.route) else None,
            lazy_bytes=LAZY_BYTES_MAX if is_mirror(query.route) else query.lazy_bytes,
        )
        if known is None:
            return record
        # One writer must not fill the quota of another.
        if (set(schemas), outline) == (set(known.schemas), known.outline):
            record = structs.replace(record, payer=known.payer)
        as_before = structs.replace(record, author=known.author)
        return as_before if structs.replace(as_before, token=known.token) == known else record

    def _retention(
        self, address: Address, delivery: str, wanted: Retention, stored: RouteRecord | None
    ) -> Retention:
        """Only this site's operators shorten a retention, so no writer and no other site can erase events."""
        if stored is not None and stored.pinned:
            return stored.retention
        is_copy = is_mirror(address.text) and delivery != "latest"
        if is_copy and (by_rules := self._catalog.copy_retention(address.variant)) is not None:
            return by_rules
        return wanted if stored is None else stored.retention.longest(wanted)

    def _schemas(
        self,
        sender: Identity,
        query: DeclareRoute,
        known: RouteRecord | None,
        is_used: Callable[[bytes], bool],
    ) -> tuple[tuple[bytes, ...], bytes]:
        if known is not None and known.delivery == query.delivery == LIVE and known.has_current_schema(query):
            return known.schemas, known.outline
        # The voters of a mirror's own site have already validated its schemas, and its vouchers describe
        # them. The writer of a live route compares its schemas itself, because it does not wait for voters.
        is_compared = known is not None and known.delivery != LIVE and not is_mirror(query.route)
        earlier = known.schemas if known is not None and is_compared else ()
        steps = StepBudget()
        size = StepBudget()
        try:
            schemas, outline = admit_schema(query, earlier, steps, size, is_used)
        finally:
            self._request_work.add(sender, steps.spent + size.spent + sum(map(work_of, earlier)))
        if known is not None and query.delivery == LIVE:
            others = [text for text in known.schemas if text not in schemas]
            return (*others[-LIVE_SCHEMAS_MAX:], *schemas), outline
        return schemas, outline


def _storage_text(delivery: str) -> str:
    return {
        LIVE: "as a live route",
        "latest": "with latest=True",
        HISTORY_AND_LATEST: "with retention= and latest=True",
    }.get(delivery, "with retention=")


def _schema_text(description: bytes) -> str:
    descriptor = parse_description(description)
    return one_line(f"{descriptor['name']} v{descriptor['version']}")


def _difference(
    query: DeclareRoute, token: Token, known: RouteRecord
) -> tuple[type[MeshfoldError], str, str] | None:
    """Return the class of the error, and how the record and the query declare what they differ in."""
    if _storage_text(query.delivery) != _storage_text(known.delivery):
        return WiringError, _storage_text(known.delivery), _storage_text(query.delivery)
    if query.secrecy != known.secrecy:
        return WiringError, f'with secrecy="{known.secrecy}"', f'with secrecy="{query.secrecy}"'
    if (query.lazy_bytes or 0) > (known.lazy_bytes or 0):
        ours = "without lazy payloads" if known.lazy_bytes is None else f"with lazy_bytes={known.lazy_bytes}"
        return WiringError, ours, f"with lazy_bytes={query.lazy_bytes}"
    if token.election != known.election:
        return WiringError, "without a token", f"with a token of {token.election}"
    if known.has_current_schema(query) or (not query.large_schema_id and query.description in known.schemas):
        return None
    ours = _schema_text(known.outline or known.schemas[-1])
    theirs = _schema_text(query.description)
    other = "another form of " if ours == theirs else ""
    return SchemaMismatch, f"with the schema {ours}", f"with {other}the schema {theirs}"


def _conflict(
    sender: Identity,
    address: Address,
    known: RouteRecord,
    kind: type[MeshfoldError],
    declared: str,
    wanted: str,
    fix: str,
) -> MeshfoldError:
    return kind(
        f"{known.author} has declared {address.short} {declared}, but {sender.name} declares it {wanted}",
        fix=fix,
        item=address.short,
        route=address.short,
        because="conflict",
    )


def _check_fits(
    sender: Identity, address: Address, query: DeclareRoute, token: Token, known: RouteRecord
) -> None:
    """Reject what no writer may change, because the route has stored events."""
    stored_with = _storage_text(known.delivery)
    declared_with = _storage_text(query.delivery)
    if stored_with != declared_with and known.delivery != LIVE:
        if is_mirror(query.route):
            raise WiringError(
                f"{address.short} is stored {stored_with}, but its site now declares it {declared_with}",
                fix=f"run `meshfold route purge {address.short}` at the receiving site",
                item=address.short,
                because="conflict",
            )
        fix = "declare it as it is stored, or remove its events with `meshfold route purge`"
        raise _conflict(sender, address, known, WiringError, stored_with, declared_with, fix)
    if known.election not in ("", token.election):
        raise WiringError(
            f"{query.route} is written by the leader of {known.election}",
            fix="share it with that election's token",
            item=query.route,
            because="conflict",
        )
    if token.number < known.token:
        raise Fenced(
            f"{query.route} has a writer with token {known.token}, which is newer than {token.number}",
            name=known.election,
            token=token.number,
            highest=known.token,
        )
