"""Runs the function of `Node.serve` for the calls to one address.

The server shares the request route without publishing on it, so that callers discover it like any other route
owner.

Invariants:
- The caller's grant and budget are checked for each call, before its request is decoded.
- A declined call has not run. A function never starts after its deadline, and an `async def` function is
  cancelled at the deadline.
- The number of queued calls is bounded, and no caller can occupy more than half of the queue.
- Callers are served in round-robin order. A member and its replicas are one caller.
- A node that is stopping serves only its own calls, which its running handlers may need.
- Each call gets a copy of the context variables from the declaration, also if the caller is this node.
"""

import asyncio
import contextlib
import inspect
import math
import time
from collections import Counter
from collections.abc import Awaitable
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, Literal, Self, cast

from meshfold_core.concurrency.fair_semaphore import FairSemaphore
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_core.logs import get_logger
from meshfold_mesh.base.deadlines import Deadlines
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.delivery.call_threads import CallThreads
from meshfold_mesh.delivery.handler_spec import HandlerSpec
from meshfold_mesh.live import Bridge
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.invocations import InvocationOutcome, SingleInvocation, TypedValue
from meshfold_mesh.protocol.limits import OPEN_CALLS, REQUEST_BYTES
from meshfold_mesh.protocol.raised_errors import RaisedError
from meshfold_mesh.protocol.site_names import LINK_PREFIX
from meshfold_mesh.rpc.call_route import CallRoute
from meshfold_mesh.rpc.call_values import CALL_DEADLINE, CallDeadline, ValueReader, typed_value
from meshfold_mesh.rpc.outcome_sender import OutcomeSender
from meshfold_mesh.telemetry import Recorder
from meshfold_mesh.telemetry.app_spans import call_span
from meshfold_security import Identity

__all__ = ("CallServer",)

#: Seconds that cancelled calls have to end.
CANCEL_S: Final = 5.0

_PARTY: Final = attrgetter("party")

_log = get_logger("meshfold.mesh")


@dataclass(slots=True, eq=False)
class _OpenCall:
    """A call that was accepted."""

    caller: Identity
    party: str
    load: int
    invocation: SingleInvocation
    #: by the clock of the event loop
    end_s: float
    #: its position in its message
    index: int
    state: Literal["new", "queued", "running"] = "new"
    is_expired: bool = False


class CallServer(Bridge):
    """Serves one call until it is closed.

    :param announcing: the bridge of the request route, which is closed together with the server
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        recorder: Recorder,
        scope: Scope,
        call: CallRoute[Any, Any],
        spec: HandlerSpec,
        announcing: Bridge,
    ) -> None:
        super().__init__(call.request, scope)
        self._me = me
        self._trust = trust
        self._recorder = recorder
        self._call = call
        self._spec = spec
        self._announcing = announcing
        self._requests = ValueReader(call.request)
        self._threads = CallThreads(spec.name, spec.function)
        self._slots = FairSemaphore(spec.concurrency)
        self._budget = me.budgets.create(OPEN_CALLS, call.text)
        self._open: dict[_OpenCall, asyncio.Task[None]] = {}
        self._deadlines = Deadlines(self._scope, self._expire)
        self._context = copy_context()
        self._tally: Counter[str] = Counter()
        #: the classes of the errors that were logged
        self._logged: set[type] = set()
        self._scope.defer(announcing.close)
        self._scope.defer(self._threads.close)
        self._calls = self._scope.child("calls")
        self._scope.defer(me.shutdown.track(self._running))
        self._scope.child("shutdown").spawn_threadsafe("waiting", self._decline_queued_at_shutdown)
        self._scope.defer(self._deadlines.stop)
        self._scope.defer(self._finish)
        self._scope.call_soon_threadsafe(self._become_ready)

    @property
    def is_serving(self) -> bool:
        """Whether the server accepts calls."""
        return not self._scope.closing

    def _accepts(self, caller: Identity) -> bool:
        return self.is_serving and (not self._me.shutdown.has_begun or self._me.is_ours(caller))

    async def _wait_ready(self, timeout_s: float) -> Self:
        await super()._wait_ready(timeout_s)
        await self._announcing.ready(timeout_s)
        return self

    @property
    def counters(self) -> dict[str, Any]:
        """See `Handler.counters`."""
        counted = {name: self._tally[name] for name in ("handled", "failed", "cancelled", "declined")}
        return counted | {"waiting": len(self._open)}

    def take(self, caller: Identity, invocations: list[SingleInvocation], outcomes: OutcomeSender) -> None:
        """Run the function for each call, unless that is late or too many are open.

        A call is rejected with `GrantDenied` if the caller may not make it, with `FrameRejected` beyond the
        budget of its grant, and with `SchemaMismatch` or `DecodeError` if it does not match the schema.
        """
        member = self._me.budgets.party_of(caller.name)
        is_link = member.startswith(LINK_PREFIX)
        now_s = self._loop.time()
        now_ms = self._me.clock.now_ms()
        accepts = self._accepts(caller)
        calls: list[_OpenCall] = []
        for index, invocation in enumerate(invocations):
            size_bytes = len(invocation.request.data)
            try:
                self._trust.admit_request(caller, self.route, size_bytes)
            except MeshfoldError as error:
                outcomes.reject(index, error)
                continue
            party = f"@{invocation.site}" if is_link and invocation.site else member
            if not accepts or now_ms >= invocation.deadline_ms:
                outcomes.add(index, self._decline("late" if accepts else "not_served"))
            elif invocation.known_schema and not self._requests.knows(invocation.request.schema_id):
                outcomes.add(index, InvocationOutcome("undescribed", now_ms))
            else:
                load = 1 + size_bytes // REQUEST_BYTES
                calls.append(_OpenCall(caller, party, load, invocation, now_s + invocation.left_s, index))
        for party, own in groupby(calls, _PARTY):
            self._start(party, list(own), outcomes)

    def _start(self, party: str, calls: list[_OpenCall], outcomes: OutcomeSender) -> None:
        """Start the calls that fit into the budget of their party, and decline the others."""
        all_fit = self._budget.try_charge(party, sum([call.load for call in calls]))
        for call in calls:
            if all_fit or self._budget.try_charge(party, call.load):
                serving = self._serve(call, outcomes)
                self._open[call] = self._context.run(self._calls.spawn, "serving a call", serving)
                self._deadlines.add(call, call.end_s)
            else:
                outcomes.add(call.index, self._decline("busy"))

    async def _serve(self, call: _OpenCall, outcomes: OutcomeSender) -> None:
        try:
            outcome = await self._run_in_time(call)
        except Exception as error:  # noqa: BLE001 - a request must not affect anything else
            outcomes.reject(call.index, error)
        else:
            outcomes.add(call.index, outcome)
        finally:
            del self._open[call]
            self._deadlines.discard(call)
            self._budget.release(call.party, call.load)

    def _decline(self, state: Literal["not_served", "busy", "late"]) -> InvocationOutcome:
        self._tally["declined"] += 1
        return InvocationOutcome(state, self._me.clock.now_ms())

    async def _run_in_time(self, call: _OpenCall) -> InvocationOutcome:
        invocation = call.invocation
        request = self._requests.read(invocation.request)
        deadline = CallDeadline(time.monotonic() + call.end_s - self._loop.time())
        try:
            if not call.is_expired:
                call.state = "queued"
                await self._slots.acquire(call.party)
                if self._accepts(call.caller) and self._me.clock.now_ms() < invocation.deadline_ms:
                    call.state = "running"
                    CALL_DEADLINE.set(deadline)
                    return await self._outcome(call.party, request, invocation)
                self._slots.release(call.party)
        except asyncio.CancelledError:
            if not call.is_expired:
                raise
            if call.state == "running":
                self._tally["cancelled"] += 1
                return InvocationOutcome("cancelled", self._me.clock.now_ms())
        finally:
            deadline.end_s = math.inf
        return self._decline("late" if self._accepts(call.caller) else "not_served")

    async def _outcome(self, party: str, request: object, invocation: SingleInvocation) -> InvocationOutcome:
        call = self._call
        try:
            with call_span(
                self._recorder, "serve", call.request.text, call.text, invocation.traceparent or None
            ):
                answer = typed_value(call.response, await self._run(party, request), "the answer")
        except Exception as error:  # noqa: BLE001 - the caller raises it
            return self._failed(error)
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # The function awaited something that was cancelled.
            return self._failed(RuntimeError(repr(error)))
        self._tally["handled"] += 1
        if answer.schema_id == invocation.known_schema:
            answer = TypedValue(answer.data, b"")
        return InvocationOutcome("ok", self._me.clock.now_ms(), answer)

    async def _run(self, party: str, request: object) -> object:
        """Call the function, and release its slot when it has finished.

        A thread cannot be cancelled, so the slot may be released after the deadline.
        """
        in_thread = None
        try:
            if self._spec.is_async:
                result = await cast("Awaitable[object]", self._spec.function(request))
            else:
                in_thread = self._threads.call(request)
                result = await asyncio.shield(in_thread)
            while inspect.isawaitable(result):
                result = await result
            return result
        finally:
            if in_thread is None or in_thread.done():
                self._slots.release(party)
            else:
                in_thread.add_done_callback(partial(self._thread_ended, party))

    def _thread_ended(self, party: str, ended: asyncio.Future[object]) -> None:
        self._slots.release(party)
        if (error := ended.exception()) is not None:
            self._log_once(error)

    def _failed(self, error: Exception) -> InvocationOutcome:
        self._tally["failed"] += 1
        self._scope.record_exception(f"the function {self._spec.name} for calls of {self._call.text}", error)
        self._log_once(error)
        return InvocationOutcome("raised", self._me.clock.now_ms(), error=RaisedError.of(error))

    def _log_once(self, error: BaseException) -> None:
        """Log the traceback, which the caller does not receive.

        It is logged once per exception class, so that callers cannot flood the log.
        """
        if type(error) not in self._logged:
            self._logged.add(type(error))
            _log.warning(
                "%s raised an exception in a call of %s", self._spec.name, self._call.text, exc_info=error
            )

    def _running(self) -> list[str]:
        # A thread continues after the deadline of its call.
        calls = max(len(self._open), self._threads.running)
        return [f"the function {self._spec.name} for a call of {self._call.text}"] * calls

    async def _decline_queued_at_shutdown(self) -> None:
        await self._me.shutdown.wait_until_begun()
        self._decline_queued()

    def _decline_queued(self) -> None:
        """Let the callers try another server now, instead of after the running calls."""
        for call in self._open:
            if call.state != "running" and not self._me.is_ours(call.caller):
                self._expire(call)

    def _expire(self, call: _OpenCall) -> None:
        # A task that is cancelled before it begins would not respond.
        if not call.is_expired and call.state != "new":
            self._open[call].cancel()
        call.is_expired = True

    async def _finish(self) -> None:
        """Wait for the running calls, and then cancel the rest."""
        self._decline_queued()
        await self._me.shutdown.finish(self._running)
        for call in self._open:
            self._expire(call)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CANCEL_S):
                await poll_until(lambda: not self._open)
