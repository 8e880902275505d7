"""The simulated NATS server.

A `Broker` represents one run of the server, so `serve` can be called only once. Everything that must survive
a restart is in its `BrokerStore` at all times. The broker has no task other than `serve` and never polls, so
it costs nothing while it is idle.
"""

import asyncio
import base64
import os
from typing import Final

from meshfold_mesh.transport.broker import BrokerAccounts
from meshfold_testing.broker.accounts import Accounts
from meshfold_testing.broker.client import ClientConnection, ServerState
from meshfold_testing.broker.errors import unsupported
from meshfold_testing.broker.jetstream import JetStreamApi
from meshfold_testing.broker.limits import BrokerLimits
from meshfold_testing.broker.router import Packet, Router
from meshfold_testing.broker.store import BrokerStore

__all__ = ("Broker",)

#: The version of nats-server that it behaves like.
VERSION: Final = "2.15.1"
#: The settings of the embedded server that `meshfold status --checks` checks.
_JETSTREAM_SETTINGS: Final = {"sync_interval": 120 * 10**9, "sync_always": True, "strict": True}


class Broker:
    """A NATS server for tests. Like the embedded server, it has JetStream if the mesh has a system account.

    :param accounts: the accounts that may log in, or None to disable authentication
    :param store: its disk
    :raises ValueError: if a JWT of `accounts` is malformed, or the operator has not signed it
    """

    def __init__(
        self, accounts: BrokerAccounts | None, store: BrokerStore, limits: BrokerLimits | None = None
    ) -> None:
        self._store = store
        self._accounts = None if accounts is None else Accounts(accounts)
        self._limits = limits or BrokerLimits()
        self._clients: list[ClientConnection] = []
        self._listening = asyncio.Event()
        self._port = 0

    async def serve(self, host: str, port: int) -> None:
        """Listen, and serve until cancelled. Then all connections are closed.

        :param port: with 0 the system picks one; see `listening`
        :raises OSError: if it cannot listen there
        """
        loop = asyncio.get_running_loop()
        jetstream = self._start_services()
        state = ServerState(
            self._limits, self._accounts, self._info(jetstream is not None), clients=self._clients
        )
        listener = await loop.create_server(lambda: ClientConnection(state), host, port)
        try:
            self._port = port or listener.sockets[0].getsockname()[1]
            self._listening.set()
            await loop.create_future()
        finally:
            state.stopped = True
            listener.close()
            for client in self._clients.copy():
                client.close()
            if jetstream is not None:
                jetstream.close()

    async def listening(self) -> int:
        """Wait until `serve` accepts connections, and return its port."""
        await self._listening.wait()
        return self._port

    def _info(self, jetstream: bool) -> dict[str, object]:
        name = f"N{base64.b32encode(os.urandom(35)).decode()[:55]}"
        info: dict[str, object] = {
            "server_id": name,
            "server_name": name,
            "version": VERSION,
            "proto": 1,
            "headers": True,
            "max_payload": self._limits.payload_bytes,
        }
        return info | {"jetstream": True} if jetstream else info

    def _start_services(self) -> JetStreamApi | None:
        accounts = self._accounts
        if accounts is None or accounts.system is None:
            return None
        router = accounts.system.router
        router.serve(b"$SYS.REQ.>", lambda request: self._on_system_request(accounts, router, request))
        return JetStreamApi(self._store, accounts.mesh.router)

    def _on_system_request(self, accounts: Accounts, router: Router, request: Packet) -> None:
        subject = request.subject.decode(errors="replace")
        match subject.split(".")[2:]:
            case ["SERVER", "PING", "JSZ"]:
                router.answer(request, {"data": {"config": _JETSTREAM_SETTINGS}})
            case ["ACCOUNT", key, "CLAIMS", "UPDATE"]:
                router.answer(request, self._update_account(accounts, key, request.data))
            case _:
                router.answer(request, unsupported(subject).answer)

    def _update_account(self, accounts: Accounts, key: str, jwt: bytes) -> dict[str, object]:
        try:
            accounts.update(key, jwt.decode())
        except ValueError as error:
            description = f"jwt update resulted in error - {error}"
            return {"error": {"account": key, "code": 500, "description": description}}
        for client in self._clients.copy():
            client.check_login()
        return {"data": {"account": key, "code": 200, "message": "jwt updated"}}
