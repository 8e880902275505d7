"""A member that lies: a real node with its own keys, whose heartbeats and answers say what a test wants."""

import asyncio
import json
from dataclasses import dataclass
from typing import Any

import msgspec

from mesh.tests.support.forked_command import run_forked
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.raw_calls import raw_call
from meshfold.core import Route
from meshfold.mesh import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.records import Heartbeat, Tally

__all__ = ("WAIT_S", "Done", "Liar", "command", "tally")

WAIT_S = 30.0


@dataclass(frozen=True)
class Done:
    """How a command ended."""

    code: int
    out: str
    error: str

    @property
    def document(self) -> dict[str, Any]:
        """What it printed as JSON."""
        assert self.out, self.error
        found: dict[str, Any] = json.loads(self.out)
        return found


async def command(mesh: LocalMesh, *words: str) -> Done:
    """Run a `meshfold` command of the operator's, in a process of its own."""
    assert mesh.context is not None
    done = await asyncio.to_thread(run_forked, [*words, "--context", str(mesh.context.path)])
    return Done(done.returncode, done.stdout, done.stderr)


class Liar:
    """Makes a running node lie."""

    def __init__(self, node: Node) -> None:
        self._session = parts_of(node)

    async def says(self, **fields: Any) -> None:
        """Say this in each heartbeat from now on, and send one."""
        true = self._session.presence.heartbeats._compose

        def compose(counter: int, closing: bool) -> Heartbeat:
            return msgspec.structs.replace(true(counter, closing), **fields)

        vars(self._session.presence.heartbeats)["_compose"] = compose
        self._session.presence.heartbeats._streams.clear()
        await self._session.presence.heartbeats.beat()

    def answers(self, query: str, document: object, asked: list[str] | None = None) -> None:
        """Answer a question with this document, and note in `asked` that it came."""

        async def answer(sender: object, request: object) -> Any:
            if asked is not None:
                asked.append(query)
            return document

        self._session.responder.serve(raw_call(query, about_routes=True), answer)


def tally(r: Route[Any], **fields: Any) -> Tally:
    """What the owner of a route says of it."""
    known: dict[str, Any] = {"published": 10, "first_seq": 1, "offered": 10, "sent_seq": 10, "pending": 0}
    return Tally(
        address=r.address,
        schema_id=r.schema.id,
        schema_name=r.schema.name,
        dropped={},
        **{**known, **fields},
    )
