"""Three NATS servers as a cluster on this machine, in place of the one server of a local mesh."""

import asyncio
import contextlib
import json
import socket
from collections.abc import Generator
from typing import Any, Final

from meshfold_core.errors import MeshfoldError
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.node.node import Node
from meshfold_mesh.protocol.streams import DEFAULT_STREAM
from meshfold_mesh.transport.broker.server import EmbeddedServer

__all__ = ("clustered", "stream_info")

#: Seconds after which a cluster must have elected its leaders, and after which a request counts as dropped.
ELECTED_S: Final = 60.0
DROPPED_S: Final = 2.0


@contextlib.contextmanager
def clustered(mesh: LocalMesh, *, keeps_folder: bool = False) -> Generator[dict[str, EmbeddedServer]]:
    """Run the servers, and yield them by name. Nodes that start afterwards use them.

    :param keeps_folder: whether the single server stops, and one of the three continues with its data
    """
    assert mesh.context is not None and mesh.context.authority_dir is not None
    accounts = AuthorityFolder.open(mesh.context.authority_dir).accounts
    with contextlib.ExitStack() as stack:
        # Each port is held until its server starts.
        held = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        routes = ", ".join(f'"nats://127.0.0.1:{listener.getsockname()[1]}"' for listener in held)
        servers: dict[str, EmbeddedServer] = {}
        for name, listener in zip("abc", held, strict=True):
            extra = (
                f"server_name: {name}\ncluster"
                f' {{ name: local, listen: "127.0.0.1:{listener.getsockname()[1]}", routes: [{routes}] }}\n'
            )
            listener.close()
            folder = mesh.state_dir / f"server-{name}"
            if keeps_folder and not servers:
                assert mesh.server is not None
                mesh.server.stop()
                folder = mesh.state_dir / "server"
            servers[name] = EmbeddedServer.start(folder, accounts, extra=extra)
            stack.callback(servers[name].stop)
        mesh.announce(",".join(server.url for server in servers.values()))
        yield servers


async def stream_info(voter: Node, alias: str = DEFAULT_STREAM) -> dict[str, Any]:
    """Return what JetStream says about a stream, as soon as both that and the cluster have a leader.

    During an election, a cluster rejects requests or drops them.
    """
    async with asyncio.timeout(ELECTED_S):
        while True:
            with contextlib.suppress(MeshfoldError):
                store = await voter.admin.store()
                subject = f"$JS.API.STREAM.INFO.{store.other_streams.get(alias, store).stream}"
                response = await voter.diagnostics.transport.request(subject, b"", timeout_s=DROPPED_S)
                info: dict[str, Any] = json.loads(response.data)
                if info.get("cluster", {}).get("leader"):
                    return info
            await asyncio.sleep(0.05)
