"""Who has created each token, grant, link, member and revision of the rules, and when.

| key | record |
|---|---|
| `authorship/KIND/ID` | the author of a creation, and its time |
| `retired-author/TAG` | marks a member whose creations have to be ended or accepted |

A record is written before its creation, so no failure leaves a creation without an author. A record whose
creation does not exist means nothing.
"""

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncGenerator, Callable, Iterable
from typing import Final, NamedTuple, cast

import msgspec

from meshfold_consensus.key_value_store import KeyValueStore
from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import GrantRevoked
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.protocol.creations import CreationKind
from meshfold_security import Grant, Identity

__all__ = (
    "AUTHORSHIP",
    "RETIRED_AUTHORS",
    "Author",
    "Authorship",
    "AuthorshipLog",
    "CreationId",
    "logged_authorship",
)

AUTHORSHIP: Final = "authorship/"
RETIRED_AUTHORS: Final = "retired-author/"


class CreationId(NamedTuple):
    """Identifies a creation."""

    kind: CreationKind
    id: str

    @classmethod
    def parse(cls, text: str) -> CreationId:
        """The inverse of `text`."""
        kind, _, rest = text.partition("/")
        return cls(cast("CreationKind", kind), rest)

    @classmethod
    def of_grant(cls, grant: Grant) -> CreationId:
        """Return an id that stays the same when another issuer signs a copy of the grant."""
        allowed = [(int(capability.actions), capability.pattern) for capability in grant.capabilities]
        digest = hashlib.sha256(repr((allowed, grant.not_before_ms, grant.not_after_ms)).encode())
        return cls("grant", f"{grant.subject_pub.hex()}/{digest.hexdigest()[:32]}")

    @classmethod
    def of_administrator(cls, names: str, author: Identity) -> CreationId:
        """Return an id for each author, so that a second one cannot hide the first.

        :param names: a name or a pattern, as in `[nodes]`
        """
        return cls("administrator", f"{names}/{author.tag.hex()}")

    @property
    def text(self) -> str:
        """The end of its key in the log."""
        return f"{self.kind}/{self.id}"


class Author(msgspec.Struct, frozen=True, array_like=True):
    """A member. The name is recorded too, because the member may be removed."""

    tag: bytes
    name: str


class Authorship(msgspec.Struct, frozen=True, array_like=True):
    """The record of one creation."""

    #: None for a member or a grant that was signed outside the leading voter, or for a member with a join
    #: token of an unknown author
    author: Author | None
    created_ms: int | None


_AUTHORSHIP: Final = Codec("control.authorship", Authorship, since=4)


def logged_authorship(state: KeyValueStore, creation: CreationId) -> Authorship:
    """Return the record of a creation. Both fields are None if there is none."""
    saved = state.values.get(AUTHORSHIP + creation.text)
    return Authorship(None, None) if saved is None else _AUTHORSHIP.decode(saved.value)


class AuthorshipLog:
    """The records, as far as this voter has applied the log. Changes raise the control log's errors.

    :param member_for: returns the member of a replica, and any other node itself
    :param is_retired: whether a public key is retired
    """

    def __init__(
        self,
        log: RaftLog,
        clock: HybridClock,
        member_for: Callable[[Identity], Identity],
        is_retired: Callable[[bytes], bool],
    ) -> None:
        self._log = log
        self._clock = clock
        self._member_for = member_for
        self._is_retired = is_retired
        #: held from the record of a creation until that exists
        self.creating = asyncio.Lock()
        self.records: dict[CreationId, Authorship] = {}
        #: ordered sets, none of which is empty
        self.by_author: dict[Author, dict[CreationId, None]] = {}
        log.state.observe(AUTHORSHIP, self._on_change)

    def _on_change(self, key: str, value: bytes, times: int) -> None:
        creation = CreationId.parse(key.removeprefix(AUTHORSHIP))
        if times > 0:
            record = self.records[creation] = _AUTHORSHIP.decode(value)
            if record.author is not None:
                self.by_author.setdefault(record.author, {})[creation] = None
        elif (author := self.records.pop(creation).author) is not None:
            del self.by_author[author][creation]
            if not self.by_author[author]:
                del self.by_author[author]

    def author_for(self, node: Identity) -> Author:
        """Return the author of what a node creates."""
        member = self._member_for(node)
        return Author(member.tag, member.name)

    def author_of(self, creation: CreationId) -> Author | None:
        """Return the author of a creation, or None if it is not known."""
        record = self.records.get(creation)
        return None if record is None else record.author

    @contextlib.asynccontextmanager
    async def recording(self, sender: Identity, *creations: CreationId) -> AsyncGenerator[None]:
        """Record the sender as the author of what the block creates.

        :raises GrantRevoked: if its retirement has begun while its request was waiting
        """
        async with self.creating:
            author = self.author_for(sender)
            if self._is_retired(sender.node_pub) or self.is_marked(author.tag):
                raise GrantRevoked(
                    f"{author.name} is being retired",
                    fix="use another administrator",
                    principal=sender.name,
                    action="",
                    route="",
                )
            await self.write(dict.fromkeys(creations, Authorship(author, self._clock.now_ms())))
            yield

    @contextlib.asynccontextmanager
    async def admitting(self, creation: CreationId, token: CreationId | None) -> AsyncGenerator[None]:
        """Record the author of a token as that of the member or the site that the block admits."""
        async with self.creating:
            author = None if token is None else self.author_of(token)
            await self.write({creation: Authorship(author, self._clock.now_ms())})
            yield

    async def record_unknown(self, creation: CreationId) -> None:
        """Record the time of a creation that no administrator has requested, unless it has a record."""
        async with self.creating:
            if creation not in self.records:
                await self.write({creation: Authorship(None, self._clock.now_ms())})

    async def write(self, records: dict[CreationId, Authorship]) -> None:
        """Add or replace records."""
        if records:
            values = {creation.text: _AUTHORSHIP.encode(record) for creation, record in records.items()}
            await self._log.put_many(AUTHORSHIP, values)

    async def delete(self, creations: Iterable[CreationId]) -> None:
        """Delete records."""
        for creation in creations:
            await self._log.delete(AUTHORSHIP + creation.text)

    def is_marked(self, tag: bytes) -> bool:
        """Return whether the creations of a member have to be ended or accepted."""
        return RETIRED_AUTHORS + tag.hex() in self._log.state.values

    def marked(self) -> list[bytes]:
        """Return the tags of all such members."""
        keys = self._log.state.snapshot(RETIRED_AUTHORS)
        return [bytes.fromhex(key.removeprefix(RETIRED_AUTHORS)) for key in keys]

    async def mark(self, tag: bytes) -> None:
        """Mark a member. On return, it creates nothing any more."""
        async with self.creating:
            if not self.is_marked(tag):
                await self._log.put(RETIRED_AUTHORS + tag.hex(), b"")

    async def unmark(self, tag: bytes) -> None:
        """Remove the mark of a member, if it has one."""
        if self.is_marked(tag):
            await self._log.delete(RETIRED_AUTHORS + tag.hex())
