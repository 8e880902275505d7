"""Calls about creations: the tokens, grants, links, members and rules through which others get access.

The voters record who has created each of them, and when. They outlast the retirement of their author.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Annotated, Final, Literal

import msgspec

from meshfold_mesh.protocol.access import Access, Administers
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Record
from meshfold_mesh.protocol.paging import fetch_pages
from meshfold_security.identity import utc

__all__ = (
    "CREATIONS_ACCEPT",
    "CREATION_LIST",
    "AcceptCreations",
    "Creation",
    "CreationKind",
    "CreationPage",
    "CreationQuery",
    "CreationSummary",
    "creation_lines",
    "list_creations",
)

#: `administrator` is a name, or a pattern of names, to which a revision of the rules has given `admin`.
CreationKind = Literal[
    "administrator", "bearer_token", "grant", "join_token", "link", "link_token", "member", "rules"
]
#: The maximum pages of one listing.
PAGES_MAX: Final = 4096


class Creation(Record, frozen=True):
    """Something that gives access to the mesh now."""

    kind: CreationKind
    #: what it is, such as `the bearer token billing`
    description: str
    #: the name of the member that has created or accepted it; empty if the voters do not know it
    author: str
    #: Unix time in milliseconds; None if it was created by a version that did not record the time
    created_ms: int | None
    #: the command that ends it
    undo: str


class CreationQuery(Record, frozen=True):
    """Selects creations. Without any field, it selects all."""

    #: the id of a member. It selects what that member has created, and what those have created whom it has
    #: admitted or made administrators, directly or through others
    author: Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{16})?\Z")] = ""
    #: selects what was or may have been created at this Unix time in milliseconds, or later
    since_ms: Count = 0
    #: `next` of the last page
    after: Annotated[str, msgspec.Meta(max_length=1024)] = ""


class CreationPage(Record, frozen=True):
    """A page of creations."""

    creations: list[Creation]
    #: empty on the last page
    next: str = ""


class CreationSummary(Record, frozen=True):
    """The creations that a call has ended or accepted."""

    count: int = 0
    #: as many of them as fit on a page
    first: list[Creation] = []


class AcceptCreations(ChangeRequest, frozen=True):
    """Makes the sender the author of what a retired member has created."""

    #: its name, its id, or a prefix of its id
    node: str


async def list_creations(
    ask: Callable[..., Awaitable[CreationPage]], *, author: str = "", since_ms: int = 0
) -> list[Creation]:
    """Return the creations from all pages, oldest first. Errors of `ask(call, request)` propagate.

    See `CreationQuery` for the parameters.
    """
    pages = await fetch_pages(
        lambda after: ask(CREATION_LIST, CreationQuery(author, since_ms, after)), PAGES_MAX
    )
    creations = (creation for page in pages for creation in page.creations)
    return sorted(creations, key=lambda creation: creation.created_ms or 0)


def creation_lines(creations: Iterable[Creation]) -> list[str]:
    """Return two indented lines for each creation: what it is, and the command that ends it."""
    lines: list[str] = []
    for creation in creations:
        author = creation.author and f" by {creation.author}"
        time = "an unknown time" if creation.created_ms is None else utc(creation.created_ms)
        lines += [f"  {creation.description}, created{author} at {time}", f"    {creation.undo}"]
    return lines


CREATION_LIST: Final = Call(
    "creations",
    CreationQuery,
    CreationPage,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    work=2000,
    access=Access(Administers("list what members have created")),
)
CREATIONS_ACCEPT: Final = Call(
    "creations_accept",
    AcceptCreations,
    CreationSummary,
    answered_by="leader",
    timeout_s=60.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(
        Administers("accept what a retired member has created"),
        scope="Not for a sender that the retired member has admitted or made an administrator",
    ),
)
