"""Three NATS servers as a cluster on this machine, in place of the one server of a local mesh."""

import contextlib
import socket
from collections.abc import Generator

from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.transport.broker.server import EmbeddedServer

__all__ = ("clustered",)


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
