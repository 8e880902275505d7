"""Runs an `Endpoint` on a relay connection, and drives its timers. It does not depend on a mesh."""

import asyncio
import os
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.sites.connection.relay_connection import RelayConnection
from meshfold_mesh.sites.connection.window import WINDOW_BYTES_MAX
from meshfold_mesh.sites.endpoint import Endpoint, Now
from meshfold_mesh.sites.rpc_messages import RpcMessage
from meshfold_mesh.sites.rules import LinkRules
from meshfold_mesh.sites.sending.statement_sender import Collected
from meshfold_mesh.sites.state.journal import LinkJournal
from meshfold_security.tunnel import Tunnel

__all__ = ("RunningEnd",)

#: The maximum bytes that wait for the endpoint, counting 1 KiB of overhead per message. Messages beyond that
#: are dropped, and the peer retransmits them.
INBOX_BYTES_MAX: Final = 4 * WINDOW_BYTES_MAX
#: The minimum seconds between commits.
STEP_S: Final = 0.01


class RunningEnd:
    """Runs one end until its scope closes. A journal error fails the scope.

    :param may_leave: see `Endpoint`, also for `refusal`, `quota_bytes`, `may_reply` and `collected`
    :param on_rpc: called with each RPC message from the peer
    :param on_step: called after each commit of the journal
    """

    def __init__(
        self,
        scope: Scope,
        clock: HybridClock,
        relay: RelayConnection,
        tunnel: Tunnel,
        journal: LinkJournal,
        rules: LinkRules,
        *,
        may_leave: Callable[[str], bool],
        refusal: Callable[[str], str],
        on_rpc: Callable[[RpcMessage], object],
        on_step: Callable[[], object],
        quota_bytes: int | None = None,
        may_reply: Callable[[bool], bool] = lambda is_newest: True,
        collected: Callable[[], Mapping[str, Collected]] = dict,
    ) -> None:
        journal.run_clock(clock.mono_ms)
        self._clock = clock
        self._relay = relay
        self._totals = journal.totals
        self._on_rpc = on_rpc
        self._on_step = on_step
        self._endpoint = Endpoint(
            tunnel,
            journal,
            rules,
            may_leave=may_leave,
            refusal=refusal,
            new_id=partial(os.urandom, 8),
            quota_bytes=quota_bytes,
            may_reply=may_reply,
            collected=collected,
        )
        self._woken = asyncio.Event()
        self._inbox: deque[bytes] = deque()
        self._inbox_bytes = 0
        self._name = relay.attach(scope, tunnel.ours if tunnel.joins else tunnel.theirs, self.take, self.wake)
        scope.spawn("exchanging messages", self._run())

    @property
    def present(self) -> bool:
        """Whether the peer is responding."""
        return self._endpoint.present(self._now())

    @property
    def conversations(self) -> int:
        """See `Endpoint.conversations`."""
        return self._endpoint.conversations

    def wake(self) -> None:
        """Schedule a step.

        Call it when a channel has grown, a bundle was stored, or a problem has changed.
        """
        self._woken.set()

    def post(self, kind: str, body: bytes, *, within_ms: int | None = None, urgent: bool = True) -> bool:
        """Send an RPC message. See `Endpoint.post`."""
        posted = self._endpoint.post(kind, body, self._now(), within_ms=within_ms, urgent=urgent)
        if posted:
            self.wake()
        return posted

    def take(self, message: bytes) -> None:
        """Accept a message from the relay."""
        self._inbox_bytes += len(message) + 1024
        if self._inbox_bytes <= INBOX_BYTES_MAX:
            self._inbox.append(message)
        else:
            self._totals.reject("limit")
        self.wake()

    def _now(self) -> Now:
        return Now(self._clock.now_ms(), self._clock.mono_ms())

    async def _run(self) -> None:
        while True:
            self._woken.clear()
            pause_ms = self._step()
            await asyncio.sleep(STEP_S)
            await wait_for_event(self._woken, pause_ms / 1000)

    def _step(self) -> int:
        endpoint = self._endpoint
        now = self._now()
        while self._inbox:
            endpoint.receive(self._inbox.popleft(), now)
            while endpoint.rpcs:
                self._on_rpc(endpoint.rpcs.popleft())
        self._inbox_bytes = 0
        for message in endpoint.poll(now, online=self._relay.online):
            self._relay.send(self._name, message)
        self._on_step()
        return endpoint.pause_ms(now)
