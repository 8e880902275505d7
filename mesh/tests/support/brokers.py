"""Two brokers with the same accounts and limits: a real nats-server and the simulated one."""

import asyncio
import contextlib
import os
import time
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold.core.ports import Message
from meshfold_mesh.transport import Login, NatsTransport
from meshfold_mesh.transport.broker import BrokerAccounts, EmbeddedServer, Permissions, mint_user
from meshfold_testing.broker import Broker, BrokerLimits, BrokerStore

__all__ = ("OPEN", "WAIT_S", "AnyBroker", "NatsBroker", "SimulatedBroker", "arrived", "public_key", "restart")

WAIT_S = 60.0
OPEN = Permissions(pub=(">",), sub=(">",), allow_responses=True)
LIFE_S = 600


async def arrived(queue: asyncio.Queue[Message]) -> Message:
    """The next message."""
    return await asyncio.wait_for(queue.get(), WAIT_S)


def public_key(key: bytes) -> bytes:
    """The public half of a key."""
    return Ed25519PrivateKey.from_private_bytes(key).public_key().public_bytes_raw()


class AnyBroker:
    """The keys of a broker, and clients for it. JetStream comes with a system account."""

    def __init__(self, *, jetstream: bool) -> None:
        self.operator = os.urandom(32)
        self.operator_signer = os.urandom(32)
        self.account = os.urandom(32)
        self.account_signer = os.urandom(32)
        self.system = os.urandom(32) if jetstream else b""
        self.accounts = BrokerAccounts.mint(
            self.operator,
            self.account,
            (public_key(self.account_signer),),
            operator_signing=self.operator_signer,
            system_key=self.system,
        )
        self.port = 0

    @property
    def url(self) -> str:
        """Where it listens."""
        return f"nats://127.0.0.1:{self.port}"

    def login(self, name: str, permissions: Permissions = OPEN, life_s: int = LIFE_S) -> Login:
        """A login minted anew at each connect, for `life_s` seconds."""
        key = Ed25519PrivateKey.generate()

        def mint() -> str:
            return mint_user(
                self.account,
                key.public_key().public_bytes_raw(),
                name=name,
                permissions=permissions,
                expires_s=int(time.time()) + life_s,
            )

        return Login(jwt=mint, sign=key.sign)

    def client(self, name: str, permissions: Permissions = OPEN, life_s: int = LIFE_S) -> NatsTransport:
        """A client with these permissions, not yet connected."""
        login = self.login(name, permissions, life_s)
        return NatsTransport(self.url, name=name, login=login, inbox_prefix=f"_MF.{name}")


class NatsBroker(AnyBroker):
    """A running nats-server."""

    def __init__(self, folder: Path, limits: BrokerLimits | None = None, *, jetstream: bool = False) -> None:
        super().__init__(jetstream=jetstream)
        self._folder = folder
        self._config = "" if limits is None else _config(limits)
        self.server = EmbeddedServer.start(folder, self.accounts, extra=self._config)
        self.port = self.server.port

    def restart(self) -> None:
        """Stop it and start it again on its port."""
        self.server.stop()
        self.server = EmbeddedServer.start(self._folder, self.accounts, port=self.port, extra=self._config)

    def stop(self) -> None:
        """End it."""
        self.server.stop()


def _config(limits: BrokerLimits) -> str:
    """The limits that the embedded server does not set itself."""
    return (
        f"max_pending: {limits.pending_bytes}\n"
        f'write_deadline: "{limits.write_s}s"\n'
        f"authorization {{ timeout: {limits.login_s} }}\n"
        f'ping_interval: "{limits.ping_s}s"\n'
        f"ping_max: {limits.pings_max}\n"
    )


class SimulatedBroker(AnyBroker):
    """The simulated broker on a port of this machine, in the event loop of the test.

    :param logins: whether clients need one
    """

    broker: Broker
    _serving: asyncio.Task[None]

    def __init__(self, limits: BrokerLimits | None = None, *, logins: bool = True) -> None:
        super().__init__(jetstream=True)
        self.store = BrokerStore()
        self._limits = limits
        self._logins = logins

    async def start(self) -> None:
        """Begin to serve, on the same port as before."""
        self.broker = Broker(self.accounts if self._logins else None, self.store, self._limits)
        self._serving = asyncio.create_task(self.broker.serve("127.0.0.1", self.port))
        self.port = await asyncio.wait_for(self.broker.listening(), WAIT_S)

    async def stop(self) -> None:
        """End it."""
        self._serving.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._serving


async def restart(broker: AnyBroker) -> None:
    """Stop either broker, and start it again with its store."""
    if isinstance(broker, SimulatedBroker):
        await broker.stop()
        await broker.start()
    else:
        assert isinstance(broker, NatsBroker)
        broker.restart()
