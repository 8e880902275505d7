"""The connection of a running node to the broker."""

import asyncio
import contextlib
from typing import Final

from meshfold_core.errors import TransportTimeout
from meshfold_core.ports.transport import MessageHandler, Subscribed
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.transport import NatsTransport

__all__ = ("RETRY_S", "BrokerConnection")

#: The maximum seconds to wait for a login that includes a new grant.
LOGIN_S: Final = 5.0
#: The seconds before a request that got no response is retried.
RETRY_S: Final = 0.5


class BrokerConnection:
    """The transport of a node, the names of its subjects, and the state of its login.

    Creating it does not connect.
    """

    def __init__(self, me: ThisNode, voters: KnownVoters) -> None:
        self.subjects = Subjects(me.context.cluster, me.context.site)
        self.transport = _create_transport(me, self.subjects, voters)
        #: set while the login at the broker includes the permissions of this node's grants
        self.login_current = asyncio.Event()

    async def wait_for_login(self) -> None:
        """Wait until the broker login includes the latest grants, or for at most `LOGIN_S`.

        Until then, the broker drops what this node publishes under the new grants.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LOGIN_S):
                await self.login_current.wait()

    async def subscribe_with_retry(self, subject: str, handler: MessageHandler) -> Subscribed:
        """Subscribe, and retry for as long as the broker does not respond.

        It raises the other errors of `NatsTransport.subscribe`.
        """
        while True:
            if self.transport.connected or self.transport.closed:
                with contextlib.suppress(TransportTimeout):
                    return await self.transport.subscribe(subject, handler)
            await asyncio.sleep(RETRY_S)


def _create_transport(me: ThisNode, subjects: Subjects, voters: KnownVoters) -> NatsTransport:
    context = me.context
    login = context.login or me.store.login(subjects, me.clock.now_ms, voters.replica_records)
    return NatsTransport(
        context.url,
        name=me.name,
        login=login.over(context.tls) if context.tls is not None else login,
        inbox_prefix=subjects.inbox(me.identity.tag),
    )
