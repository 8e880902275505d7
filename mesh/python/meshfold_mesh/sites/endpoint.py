"""The protocol state machine of one end of a link.

It performs no I/O on the network: callers pass in messages and the current time, and send the messages that
it returns.
"""

from collections import deque
from collections.abc import Callable, Mapping
from itertools import groupby, islice
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_mesh.protocol.site_names import METADATA
from meshfold_mesh.sites.connection.liveness import SILENT_INTERVALS
from meshfold_mesh.sites.connection.meter import BudgetMeter, Now
from meshfold_mesh.sites.connection.peer_connection import PeerConnection
from meshfold_mesh.sites.messages import (
    FRAGMENT_BYTES_MIN,
    PROBLEM_CHARACTERS_MAX,
    PROBLEMS_MAX,
    STATEMENT,
    BundleFragment,
    ChannelReceipt,
    CompleteUntil,
    Message,
    Offer,
    Problems,
    RpcFragment,
    Signed,
    StoredReport,
)
from meshfold_mesh.sites.receiving.receiver import ChannelReceiver
from meshfold_mesh.sites.rpc_messages import RpcMessage, RpcQueue, RpcReassembler
from meshfold_mesh.sites.rules import ORDINARY, LinkRules
from meshfold_mesh.sites.sending.sender import WAITING_INTERVALS, ChannelSender
from meshfold_mesh.sites.sending.statement_sender import Collected, StatementSender
from meshfold_mesh.sites.state.journal import CHANNELS_MAX, LinkJournal
from meshfold_security.tunnel import Tunnel, check_statement

__all__ = ("BUDGET", "Endpoint", "Now")

#: The maximum receipts that wait to be sent, and received RPC messages that wait to be handled.
RECEIPTS_MAX: Final = 4 * CHANNELS_MAX
RPC_MESSAGES_MAX: Final = 4096
#: The fraction of the budget that routes without priority may use, if other routes have priority or metadata
#: is sent first.
ORDINARY_SHARE: Final = 0.8
#: The problem subject under which an end reports that its budget causes lag.
BUDGET: Final = "budget"


class _Conversation:
    """The state that is valid until either end restarts."""

    def __init__(self, number: int, receiver: ChannelReceiver) -> None:
        self.number = number
        self.receiver = receiver
        self.senders: dict[str, ChannelSender] = {}
        self.statements = StatementSender(self.senders)
        #: the rest of a statement, which has found no room, and whether one may be due
        self.unsent: deque[CompleteUntil] = deque()
        self.has_stated_all = False
        #: by route
        self.receipts: dict[str, ChannelReceipt] = {}
        self.urgent_rpcs = RpcQueue(urgent=True)
        self.other_rpcs = RpcQueue(urgent=False)
        self.assembly = RpcReassembler()
        #: the problems that were last reported to the peer, and when
        self.told: dict[str, str] | None = None
        self.told_ms = 0


class Endpoint:
    """Replicates a journal's outgoing channels to the peer, and fills its incoming channels.

    :param may_leave: returns whether a route may be sent now
    :param refusal: returns why a route is currently rejected, or an empty string if it is accepted
    :param new_id: returns 8 random bytes
    :param quota_bytes: see `ChannelReceiver`
    :param may_reply: see `Tunnel.greet`
    :param collected: returns how far the outgoing channels are complete, by origin
    """

    def __init__(
        self,
        tunnel: Tunnel,
        journal: LinkJournal,
        rules: LinkRules,
        *,
        may_leave: Callable[[str], bool],
        refusal: Callable[[str], str],
        new_id: Callable[[], bytes],
        quota_bytes: int | None = None,
        may_reply: Callable[[bool], bool] = lambda is_newest: True,
        collected: Callable[[], Mapping[str, Collected]] = dict,
    ) -> None:
        self._collected = collected
        self._tunnel = tunnel
        self._journal = journal
        self._rules = rules
        self._may_leave = may_leave
        self._refusal = refusal
        self._new_id = new_id
        self._quota_bytes = quota_bytes
        self._totals = journal.totals
        self._meter = BudgetMeter(journal.totals, rules.budget)
        self._connection = PeerConnection(tunnel, journal.totals, self._meter, rules.interval_ms, may_reply)
        self._conversation = self._new_conversation()
        self._prune_ms = 0
        #: when the budget last held something back
        self._limited_ms: int | None = None
        #: received RPC messages
        self.rpcs: deque[RpcMessage] = deque()

    def _new_conversation(self) -> _Conversation:
        """Discard all assumptions about the peer, which may have restarted with a different journal."""
        receiver = ChannelReceiver(self._journal, self._rules, self._refusal, self._quota_bytes)
        return _Conversation(self._connection.conversations, receiver)

    @property
    def conversations(self) -> int:
        """The number of conversations so far. A new one begins whenever either end restarts.

        RPC messages that are in flight at that moment are lost.
        """
        return self._connection.conversations

    def present(self, now: Now) -> bool:
        """Return whether the peer is responding."""
        return self._connection.is_present(now)

    def receive(self, message: bytes, now: Now) -> None:
        """Handle untrusted bytes from the network. Invalid input is only counted by reason."""
        messages = self._connection.receive(message, now)
        if self._conversation.number != self._connection.conversations:
            self._conversation = self._new_conversation()
        for inner in messages:
            try:
                self._take(inner, now)
            except FrameRejected as error:
                self._totals.reject(error.reason)

    def _take(self, message: Message, now: Now) -> None:
        conversation = self._conversation
        if isinstance(message, BundleFragment):
            conversation.receiver.take(message)
        elif isinstance(message, Signed):
            self._take_statement(message.statement, now)
        elif isinstance(message, StoredReport):
            if sender := self._sender_of(message.channel):
                sender.channel.held = message.held
        elif isinstance(message, CompleteUntil):
            conversation.receiver.take_statement(message)
        elif isinstance(message, Problems):
            self._totals.their_problems = message.problems
        elif (rpc := conversation.assembly.take(message, now.mono_ms)) is not None:
            if len(self.rpcs) >= RPC_MESSAGES_MAX:
                raise FrameRejected("limit", "too many RPC messages are pending")
            self.rpcs.append(rpc)

    def _sender_of(self, channel_id: bytes) -> ChannelSender | None:
        return next(
            (sender for sender in self._conversation.senders.values() if sender.channel.id == channel_id),
            None,
        )

    def _take_statement(self, statement: bytes, now: Now) -> None:
        conversation = self._conversation
        message = STATEMENT.decode_untrusted(check_statement(self._tunnel.id, self._tunnel.theirs, statement))
        if isinstance(message, Offer):
            if len(conversation.receipts) >= RECEIPTS_MAX:
                raise FrameRejected("limit", "too many receipts are pending")
            conversation.receipts[message.route] = conversation.receiver.answer(
                message, statement, now.wall_ms
            )
        elif sender := self._sender_of(message.channel):
            sender.take(message, statement, now.wall_ms)

    def post(
        self, kind: str, body: bytes, now: Now, *, within_ms: int | None = None, urgent: bool = True
    ) -> bool:
        """Queue an RPC message for the next `poll`.

        Return False if the peer is offline, the budget is spent or the queue is full. Messages of the same
        urgency arrive in order and at most once.

        :param within_ms: the peer drops the message after this time, regardless of its wall clock and of how
            long the relay delays the message
        :param urgent: whether the message is sent before all events. Otherwise it takes turns with the routes
            that have no priority
        """
        until_ms = None if within_ms is None else now.mono_ms + within_ms
        deadline_ms = None if until_ms is None else self._connection.peer_clock.at(until_ms)
        if not self.present(now) or self._meter.left_bytes(1 if urgent else ORDINARY_SHARE) <= 0:
            return False
        if until_ms is not None and (deadline_ms is None or until_ms <= now.mono_ms):
            return False
        queue = self._conversation.urgent_rpcs if urgent else self._conversation.other_rpcs
        return queue.add(RpcMessage(kind, body, deadline_ms), until_ms)

    def poll(self, now: Now, *, online: bool = True) -> list[bytes]:
        """Commit the journal, and return the messages to send. Call it after changes, and after `pause_ms`.

        :param online: False while the relay is disconnected, in which case no messages are returned
        """
        self._meter.renew(now)
        if now.mono_ms >= self._prune_ms:
            self._prune_ms = now.mono_ms + self._rules.interval_ms
            self._prune()
        self._connection.start(now, online=online)
        self._conversation.has_stated_all = False
        if self._connection.room_bytes(now, urgent=True):
            senders = sorted(self._allowed_senders(), key=self._rank_of)
            self._send_answers(now)
            self._send_fragments(deque([self._conversation.urgent_rpcs]), 1, now, urgent=True)
            self._send_offers(senders, now)
            self._send_channels(senders, now)
            self._send_statements(now)
            self._send_offers(senders, now)
        out = self._connection.finish(now)
        self._journal.commit()
        return out

    def pause_ms(self, now: Now) -> int:
        """Return the time until the next `poll`, unless a message arrives or a channel or problem changes."""
        conversation = self._conversation
        soonest_ms = self._rules.interval_ms // 2
        pause_ms = self._connection.due_ms(now) - now.mono_ms
        if pause_ms <= 0:
            # The connection is waiting for the control message allowance.
            return soonest_ms
        senders = conversation.senders
        is_settled = (
            not (conversation.receipts or conversation.urgent_rpcs or conversation.other_rpcs)
            and all(route in senders and senders[route].is_settled for route in self._journal.outgoing)
            and conversation.receiver.is_settled
            and conversation.has_stated_all
            and conversation.told == self._problems(now)
        )
        return pause_ms if is_settled or not self.present(now) else min(pause_ms, soonest_ms)

    def _prune(self) -> None:
        journal = self._journal
        rules = self._rules
        for channel in journal.channels:
            journal.prune(channel, journal.now_ms - int(rules.retention_s * 1000), rules.retention_bytes)
        lag_ms = max(map(journal.lag_ms, journal.outgoing.values()), default=0)
        self._connection.lagging = lag_ms > SILENT_INTERVALS * rules.interval_ms

    def _problems(self, now: Now) -> dict[str, str]:
        """Return the reasons why this end does not send or store events, to report to the peer."""
        problems: dict[str, str] = {}
        since_ms = now.mono_ms - SILENT_INTERVALS * self._rules.interval_ms
        if self._connection.lagging and self._limited_ms is not None and self._limited_ms > since_ms:
            problems[BUDGET] = "it is spent, so events wait"
        channels = self._journal.outgoing.items()
        if any(channel.backlog and not self._may_leave(route) for route, channel in channels):
            problems["sending"] = "events wait on routes that this end may not send now"
        shown = islice((problems | self._totals.problems).items(), PROBLEMS_MAX)
        return {subject[:PROBLEM_CHARACTERS_MAX]: text[:PROBLEM_CHARACTERS_MAX] for subject, text in shown}

    def _allowed_senders(self) -> list[ChannelSender]:
        senders = self._conversation.senders
        for route, channel in self._journal.outgoing.items():
            if route not in senders:
                senders[route] = ChannelSender(self._journal, channel, self._rules, self._new_id)
        return [sender for route, sender in senders.items() if self._may_leave(route)]

    def _rank_of(self, sender: ChannelSender) -> tuple[int, bool]:
        """Return the sort key of a channel: by priority, and metadata first within the same priority."""
        default = ORDINARY if self._rules.metadata_first else 0
        return default if sender.rank is None else sender.rank, not sender.channel.route.endswith(METADATA)

    def _may_control(self, now: Now, *, needed: bool = True) -> bool:
        return self._connection.room_bytes(now, urgent=True) > 0 and self._meter.allows_control(needed=needed)

    def _send_answers(self, now: Now) -> None:
        conversation = self._conversation
        while conversation.receipts and self._may_control(now):
            self._sign(conversation.receipts.pop(next(iter(conversation.receipts))), now)
        while self._may_control(now) and (holding := conversation.receiver.next_stored_report(now.mono_ms)):
            self._connection.send(holding, now)
        problems = self._problems(now)
        has_new_subjects = conversation.told is None or problems.keys() != conversation.told.keys()
        pause_ms = 0 if has_new_subjects else WAITING_INTERVALS * self._rules.interval_ms
        if (
            problems != conversation.told
            and now.mono_ms >= conversation.told_ms + pause_ms
            and self._may_control(now)
        ):
            conversation.told = problems
            conversation.told_ms = now.mono_ms
            self._connection.send(Problems(problems), now)

    def _send_offers(self, senders: list[ChannelSender], now: Now) -> None:
        for sender in senders:
            if sender.is_offer_due(now.mono_ms) and self._may_control(now, needed=sender.needs_receipt):
                self._sign(sender.offer(now.mono_ms), now)

    def _send_statements(self, now: Now) -> None:
        conversation = self._conversation
        origins = list(self._collected().items())
        while self._may_control(now) and (conversation.unsent or origins):
            if conversation.unsent:
                self._connection.send(conversation.unsent.popleft(), now)
            else:
                conversation.unsent += conversation.statements.due(*origins.pop())
        conversation.has_stated_all = not (conversation.unsent or origins)

    def _sign(self, statement: Offer | ChannelReceipt, now: Now) -> None:
        self._connection.send(Signed(self._tunnel.sign(STATEMENT.encode(statement))), now)

    def _send_channels(self, senders: list[ChannelSender], now: Now) -> None:
        conversation = self._conversation
        ranks = {
            rank: deque[ChannelSender | RpcQueue](equals) for rank, equals in groupby(senders, self._rank_of)
        }
        lowest = ORDINARY if any(sender.rank is not None for sender in senders) else 0
        ordinary = ranks.setdefault(max([(lowest, True), *ranks]), deque())
        if conversation.other_rpcs:
            # Use the packet count to vary the position among the channels, so that neither RPCs nor events
            # starve.
            ordinary.insert(self._tunnel.sent % (len(ordinary) + 1), conversation.other_rpcs)
        for rank, turns in ranks.items():
            share = ORDINARY_SHARE if rank == (ORDINARY, True) else 1
            self._send_fragments(turns, share, now, urgent=turns is not ordinary)

    def _send_fragments(
        self, turns: deque[ChannelSender | RpcQueue], share: float, now: Now, *, urgent: bool
    ) -> None:
        """Send fragments round-robin, while the window has room and `share` of the budget is not spent."""
        connection = self._connection
        senders = self._conversation.senders
        while turns and (room_bytes := connection.room_bytes(now, urgent=urgent)):
            left_bytes = self._meter.left_bytes(share) - connection.unsent_bytes
            if left_bytes <= 0:
                self._limited_ms = now.mono_ms
                return
            source = turns.popleft()
            fragment = self._next_fragment(source, max(min(room_bytes, left_bytes), FRAGMENT_BYTES_MIN), now)
            if fragment is None:
                continue
            connection.send(fragment, now)
            if isinstance(source, ChannelSender) and source.keeps_turn:
                turns.appendleft(source)
                continue
            turns.append(source)
            if isinstance(source, ChannelSender):
                senders[source.channel.route] = senders.pop(source.channel.route)

    def _next_fragment(
        self, source: ChannelSender | RpcQueue, room_bytes: int, now: Now
    ) -> BundleFragment | RpcFragment | None:
        if isinstance(source, ChannelSender):
            return source.next(room_bytes, now.mono_ms)
        for _ in range(source.drop_late(now.mono_ms)):
            self._totals.reject("time")
        return source.next(room_bytes)
