"""Sends all feeds of a window in one response, because a browser allows only six connections to a server.

Each line is a JSON object with the id of its `feed`, and the time at which it was `sent`, in seconds on the
console's monotonic clock. It has either the fields that were `set` and those that are `gone` since the
feed's previous line, or the `error` that has ended the feed.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Callable, Mapping
from typing import Annotated, Any, Final

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.protocol.call import Record
from meshfold_ops.console.feeds import Feed

__all__ = ("FeedStream", "WantedFeeds")

FEEDS_MAX: Final = 256


class WantedFeeds(Record, frozen=True):
    """What a window shows."""

    #: a random id that the window has chosen
    stream: str
    #: the name and the subject of each feed, by an id that the window never uses again
    feeds: Annotated[dict[str, tuple[str, str]], msgspec.Meta(max_length=FEEDS_MAX)]


class FeedStream:
    """The feeds of one window. They run until `scope` closes.

    :param describe: returns the text with which a page shows an error
    """

    def __init__(
        self, scope: Scope, feeds: Mapping[str, Feed], describe: Callable[[MeshfoldError], str]
    ) -> None:
        self._scope = scope
        self._feeds = feeds
        self._describe = describe
        self._tasks: dict[str, asyncio.Task[None]] = {}
        #: A window that reads slowly pauses its feeds.
        self._lines = asyncio.Queue[bytes](maxsize=1)

    def select(self, wanted: Mapping[str, tuple[str, str]]) -> None:
        """Start the feeds that are new, and end those that are no longer wanted."""
        for feed_id in self._tasks.keys() - wanted:
            self._tasks.pop(feed_id).cancel()
        for feed_id, (name, subject) in wanted.items():
            if feed_id not in self._tasks:
                self._tasks[feed_id] = self._scope.isolate(name, self._follow(feed_id, name, subject))

    async def lines(self) -> AsyncGenerator[bytes]:
        """Yield the lines of all feeds."""
        while True:
            yield await self._lines.get()

    async def _follow(self, feed_id: str, name: str, subject: str) -> None:
        sent: dict[str, Any] = {}
        try:
            async with contextlib.aclosing(self._feeds[name](subject)) as documents:
                async for document in documents:
                    parts = document if isinstance(document, dict) else msgspec.structs.asdict(document)
                    changed = {
                        key: part for key, part in parts.items() if key not in sent or sent[key] is not part
                    }
                    await self._send(feed_id, set=changed, gone=list(sent.keys() - parts))
                    sent = parts
        except MeshfoldError as error:
            await self._send(feed_id, error=self._describe(error), retryable=error.retryable)
        except Exception:
            # The other feeds continue, so the page would take the last document for a current one.
            await self._send(
                feed_id, error="The console has failed to load this. See its log.", retryable=False
            )
            raise

    async def _send(self, feed_id: str, **fields: object) -> None:
        await self._lines.put(
            msgspec.json.encode({"feed": feed_id, "sent": time.monotonic(), **fields}) + b"\n"
        )
