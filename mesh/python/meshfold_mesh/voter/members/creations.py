"""Lists creations by their author or their time, and deals with those of a retired member.

A thief can pass its access on: it admits a member or makes one an administrator, and that one creates a
token. What such a member creates therefore counts as a creation of the first author too, even after that
member has lost its role or was removed.
"""

import contextlib
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from msgspec import structs

from meshfold_core.errors import ConfigError, GrantDenied, KeyMissing
from meshfold_mesh.member.enrolment.local_enrolment import is_operator
from meshfold_mesh.protocol.creations import (
    CREATION_LIST,
    Creation,
    CreationPage,
    CreationQuery,
    CreationSummary,
)
from meshfold_mesh.protocol.paging import PAGE_RECORDS_MAX
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.rules.roles import matches_party
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.token_handlers import bearer_tokens
from meshfold_mesh.voter.members.creation_kinds import CreationKinds
from meshfold_mesh.voter.state.authorship import Author, Authorship, CreationId
from meshfold_mesh.voter.state.parsing import in_turns
from meshfold_security import Identity

__all__ = ("Creations",)

#: The creations that a warning names.
NAMED_MAX: Final = 4
_TOKENS_AND_GRANTS: Final = ("bearer_token", "grant", "join_token", "link_token")
_UNKNOWN: Final = Authorship(None, None)


class Creations:
    """The creations on the leading voter. Changes raise the control log's errors."""

    def __init__(self, handlers: Handlers, control: Control, kinds: CreationKinds) -> None:
        self._control = control
        self._authorship = control.authorship
        self._kinds = kinds
        handlers.serve(CREATION_LIST, self.listing)

    # -- reading --

    def _with_successors(self, tag: bytes) -> list[Author]:
        """Return the author with a tag, and the authors who owe their access to it."""
        by_author = self._authorship.by_author
        authors = [author for author in by_author if author.tag == tag]
        for author in authors:
            authors += [other for other in by_author if other not in authors and self._owes(other, author)]
        return authors

    def _owes(self, member: Author, author: Author) -> bool:
        """Return whether an author has admitted a member, or made it an administrator."""
        return self._authorship.author_of(CreationId("member", member.tag.hex())) == author or any(
            _promotes(creation, member) for creation in self._authorship.by_author[author]
        )

    def _ids_of(self, tag: bytes) -> list[CreationId]:
        by_author = self._authorship.by_author
        return [creation for author in self._with_successors(tag) for creation in by_author[author]]

    def _row(self, creation: CreationId) -> Creation | None:
        if (description := self._kinds.describe(creation)) is None:
            return None
        record = self._authorship.records.get(creation, _UNKNOWN)
        author = "" if record.author is None else record.author.name
        return Creation(creation.kind, description.text, author, record.created_ms, description.undo)

    def _rows(self, creations: Iterable[CreationId]) -> Iterator[Creation]:
        return (row for row in map(self._row, creations) if row is not None)

    def has_any(self, member: Identity) -> bool:
        """Return whether anything that a member has created still gives access."""
        return next(self._rows(self._ids_of(member.tag)), None) is not None

    def _selected(self, query: CreationQuery) -> list[CreationId]:
        records = self._authorship.records
        if query.author:
            ids = self._ids_of(bytes.fromhex(query.author))
        else:
            ids = [*records, *self._kinds.unrecorded()]
        # What has no time is older than all that has one.
        first_ms = min(
            filter(None, (record.created_ms for record in records.values())), default=query.since_ms
        )
        return sorted(
            creation
            for creation in ids
            if (records.get(creation, _UNKNOWN).created_ms or first_ms) >= query.since_ms
            and creation > CreationId.parse(query.after)
        )

    async def listing(self, sender: Identity, request: CreationQuery) -> CreationPage:
        """Handle `creations`: the next creations that still give access."""
        rows: list[Creation] = []
        async for creation in in_turns(self._selected(request)):
            rows += self._rows([creation])
            if len(rows) == PAGE_RECORDS_MAX:
                return CreationPage(rows, creation.text)
        return CreationPage(rows)

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each retired member whose creations are neither ended nor accepted."""
        members = self._control.members
        for tag in self._authorship.marked() if self._control.leads else ():
            member = members.by_tag(tag)
            if member is None or not members.is_retired(member.node_pub):
                continue
            # A new leader may still be fetching the key that encrypts the join tokens.
            with contextlib.suppress(KeyMissing):
                if rows := list(islice(self._rows(sorted(self._ids_of(tag))), NAMED_MAX + 1)):
                    yield _warning(member, rows)

    # -- retirements --

    async def begin_retirement(self, member: Identity) -> None:
        """Keep a member from creating anything, and warn about its creations once it is retired."""
        await self._authorship.mark(member.tag)
        # Version 0.4 has recorded only the name of an author, and only for bearer tokens and rules.
        author = Author(member.tag, member.name)
        earlier = {
            CreationId("bearer_token", digest): Authorship(author, None)
            for digest, token in bearer_tokens(self._control.log).items()
            if member_of(token.created_by) == member.name
        }
        revision = self._control.rules.revision
        if member_of(revision.applied_by) == member.name:
            earlier[CreationId("rules", str(revision.revision))] = Authorship(author, revision.applied_ms)
        records = self._authorship.records
        await self._authorship.write({key: record for key, record in earlier.items() if key not in records})

    async def finish_retirement(self, member: Identity) -> None:
        """Stop watching a retired member if none of its creations is left."""
        if not any(map(self._kinds.exists, self._ids_of(member.tag))):
            await self._authorship.unmark(member.tag)

    def _own(self, member: Identity) -> list[CreationId]:
        return list(self._authorship.by_author.get(Author(member.tag, member.name), ()))

    async def end_tokens_and_grants(self, member: Identity) -> CreationSummary:
        """End the tokens and the grants that a member has created itself.

        Those of other authors stay, because these may be honest, and could create new ones anyway.
        """
        ids = [creation for creation in self._own(member) if creation.kind in _TOKENS_AND_GRANTS]
        ended = await self._summary(ids)
        await self._kinds.end(ids)
        return ended

    async def accept(self, sender: Identity, member: Identity) -> CreationSummary:
        """Make the sender the author of what a retired member has created.

        A thief therefore cannot hide anything by accepting it.

        :raises ConfigError: if the member is not retired
        :raises GrantDenied: if the sender owes its access to that member
        """
        if not self._control.members.is_retired(member.node_pub):
            raise ConfigError(
                f"{member.name} is not retired, so there is nothing to accept",
                fix="give the id of a retired member; `meshfold node ls` lists them",
                item=member.name,
            )
        authorship = self._authorship
        async with authorship.recording(sender):
            heir = authorship.author_for(sender)
            if any(self._owes(heir, author) for author in self._with_successors(member.tag)):
                raise GrantDenied(
                    f"{heir.name} may not accept this, because it owes its own access to {member.name}",
                    fix="run the command on the machine of a voter",
                    principal=sender.name,
                    action="",
                    route="",
                )
            accepted = await self._summary(self._ids_of(member.tag))
            await authorship.write(
                {key: structs.replace(authorship.records[key], author=heir) for key in self._own(member)}
            )
        await authorship.unmark(member.tag)
        return accepted

    async def _summary(self, creations: list[CreationId]) -> CreationSummary:
        rows = [row async for creation in in_turns(creations) if (row := self._row(creation)) is not None]
        return CreationSummary(len(rows), rows[:PAGE_RECORDS_MAX])

    async def prune(self) -> None:
        """Delete the records of what no longer exists, if this voter leads. Call it periodically."""
        authorship = self._authorship
        if not self._control.leads:
            return
        if unused := [key async for key in in_turns(list(authorship.records)) if self._is_unused(key)]:
            await self._control.policy_store.lead()
            async with authorship.creating:
                await authorship.delete(filter(self._is_unused, unused))

    def _is_unused(self, creation: CreationId) -> bool:
        """The record of a member or an administrator is needed for as long as that one is an author."""
        return not self._kinds.exists(creation) and not any(
            creation == ("member", author.tag.hex()) or _promotes(creation, author)
            for author in self._authorship.by_author
        )


def _promotes(creation: CreationId, member: Author) -> bool:
    """An operator needs no role, so a thief cannot keep it from accepting by giving it one."""
    return (
        creation.kind == "administrator"
        and matches_party(creation.id.rpartition("/")[0], member.name)
        and not is_operator(member.name)
    )


def _warning(member: Identity, rows: list[Creation]) -> Problem:
    named = ", ".join(row.description for row in rows[:NAMED_MAX]) + (" and more" if rows[NAMED_MAX:] else "")
    tag = member.tag.hex()
    return Problem(
        ProblemKind.RETIRED_AUTHOR,
        member.name,
        tag,
        f"{member.name} is retired, but what it has created still gives access: {named}",
        f"`meshfold node retire {tag}` lists the commands that end it, and `meshfold node accept {tag}`"
        " keeps the rest",
        "warning",
    )
