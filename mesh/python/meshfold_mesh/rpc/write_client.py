"""Sends write requests: finds the owner of a request route, sends the request, and returns the response.

Each request has a deadline on its owner's clock, so it is never accepted after the requester has stopped
waiting.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from msgspec import structs

from meshfold_consensus import Token
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import (
    ConfigError,
    DecodeError,
    FrameRejected,
    MeshfoldError,
    SchemaMismatch,
    TransportTimeout,
    WiringError,
)
from meshfold_core.model.address import Address
from meshfold_core.model.arguments import check_size
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_mesh.base.converters import Converters, sent_description
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.invocations import TIMEOUT_S_MAX, TypedValue
from meshfold_mesh.protocol.links import SITE_WRITE, SiteWrite, SiteWritten
from meshfold_mesh.protocol.records import VALUE_BYTES_MAX, Write
from meshfold_mesh.protocol.writes import WRITE_OUTCOME, WriteOutcome, WriteState
from meshfold_mesh.rpc.link_runner import LinkRunner
from meshfold_mesh.rpc.peer_clocks import PeerClocks
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.write_server import WriteServer
from meshfold_security import Identity

__all__ = ("WriteClient", "WriteResponse", "check_request_route")

#: The fraction of the timeout that the owner may use. The rest is for the transport.
OWNER_SHARE: Final = 0.8
#: The polling interval in seconds while looking for an owner.
LOOK_S: Final = 0.02


@dataclass(frozen=True, slots=True)
class WriteResponse[T]:
    """The outcome of a write request.

    `state` is `acknowledged` or `refused` if the device responded, and `reported` if it only published a
    report that the request caused. Otherwise it is `taken`: the owner has published the request as an event,
    but no device reacted in time.
    """

    #: the id of the event that was published for the request, for `NodeDiagnostics.why`
    write: str
    #: the name of the node that accepted the request
    owner: str
    state: WriteState
    _value: T | None = None
    _unreadable: MeshfoldError | None = None

    @property
    def value(self) -> T | None:
        """The value that the device reported in response to the request, or None if none arrived in time.

        If the binding has an `observation_schema`, the value has that schema, and a JSON record is a dict.

        :raises SchemaMismatch, DecodeError: if the caller's schema cannot read the value. The request was
            still written
        """
        if self._unreadable is not None:
            raise self._unreadable.with_traceback(None)
        return self._value

    def __repr__(self) -> str:
        value = "unreadable" if self._unreadable else repr(self._value)
        return (
            f"WriteResponse(write={self.write!r}, owner={self.owner!r}, state={self.state!r}, value={value})"
        )


def check_request_route(r: Route[Any]) -> None:
    """Check that a route accepts write requests.

    :raises WiringError: if it does not
    """
    if r.addr.at_home.variant != "request":
        raise WiringError(
            f"{r.text} does not accept write requests",
            fix='create it with plane="write", variant="request", as `WriteBinding.logical` does',
            item=r.text,
        )


class WriteClient:
    """Sends the write requests of one node.

    :param write_servers: the request routes that this node shares itself, by address
    :param seek_owner: makes the node look for the owner of a route
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        connection: BrokerConnection,
        scope: Scope,
        requester: Requester,
        write_servers: Mapping[str, WriteServer],
        seek_owner: Callable[[Address], None],
        link_runner: LinkRunner,
    ) -> None:
        self.link_runner = link_runner
        self._me = me
        self._trust = trust
        self._connection = connection
        self._requester = requester
        self._clocks = PeerClocks(me.clock, requester)
        self._write_servers = write_servers
        self._seek_owner = seek_owner
        #: the requests that wait for an owner, in their order, by address and name of the owner
        self._waiting: dict[tuple[str, str | None], list[asyncio.Future[list[Identity]]]] = {}
        self._scope = scope

    async def request[T](
        self,
        r: Route[T],
        value: T,
        *,
        timeout_s: float,
        node: str | None,
        token: Token | None,
        key: str | None,
        time: int | None,
        correlation: str | None,
        parents: Iterable[Event[Any] | str],
        inherited: tuple[list[str], list[str], str | None],
        traceparent: str | None = None,
    ) -> WriteResponse[T]:
        """Send a write request to the owner of `r`. See `Node.request`.

        :param inherited: the taints, the labels and the correlation id that its parents pass on
        """
        check_request_route(r)
        data = r.encode_value(value)
        check_size("the request", len(data), VALUE_BYTES_MAX, "publish it, and send its event's id", r.text)
        taints, labels, inherited_correlation = inherited
        write = Write(
            schema=r.schema.id,
            value=data,
            description=sent_description(r.schema),
            wait_s=timeout_s * OWNER_SHARE,
            grants=[grant.raw for grant in self._me.grants.values()],
            key=key,
            time=time,
            correlation=inherited_correlation if correlation is None else correlation,
            traceparent=traceparent and traceparent[:55],
            parents=[parent if isinstance(parent, str) else parent.id for parent in parents]
            if parents
            else [],
            taints=taints,
            labels=labels,
            token="" if token is None else str(token),
            proof=b"" if token is None else token.proof,
        )
        me = self._me
        if r.addr.site is not None:
            written = await self._ask_site(r, write, timeout_s, node)
            return _read(r, written.outcome, f"{written.owner}@{r.addr.site}")
        server = self._write_servers.get(r.address)
        if server is not None and not server.closed and node in (None, me.identity.name):
            outcome = server.take(me.identity, _within(write, timeout_s, me.clock.now_ms()))
            return _read(r, outcome if isinstance(outcome, WriteOutcome) else await outcome, me.identity.name)
        written = await self._ask_owner(r, write, timeout_s, node)
        return _read(r, written.outcome, written.owner)

    async def _ask_site(self, r: Route[Any], write: Write, timeout_s: float, node: str | None) -> SiteWritten:
        if write.token or r.placeholders or timeout_s > TIMEOUT_S_MAX:
            what = (
                "a request to another site must name one site, have no token,"
                " and have a timeout of at most an hour"
            )
            raise WiringError(what, item=r.text)
        self._trust.require(Action.WRITE_REQUEST, r)
        end_s = self._scope.loop.time() + timeout_s
        runner = await self.link_runner.find(r.addr.site or "")
        left_s = max(0.0, end_s - self._scope.loop.time())
        request = SiteWrite(
            address=r.address,
            value=TypedValue(write.value, write.schema, write.description),
            key=write.key,
            time=write.time,
            correlation=write.correlation,
            parents=write.parents,
            taints=write.taints,
            labels=write.labels,
            node=node,
            left_s=left_s,
            deadline_ms=self._me.clock.now_ms() + int(1000 * left_s),
        )
        return await self._requester.ask(runner, SITE_WRITE, request, left_s + 1)

    async def pass_on(self, address: Address, request: SiteWrite, timeout_s: float) -> SiteWritten:
        """Send a request on behalf of another site. The owner does not accept it after the timeout.

        Raises the same errors as `request`.
        """
        write = Write(
            schema=request.value.schema_id,
            value=request.value.data,
            description=request.value.description,
            wait_s=timeout_s * OWNER_SHARE,
            grants=[grant.raw for grant in self._me.grants.values()],
            key=request.key,
            time=request.time,
            correlation=request.correlation,
            parents=request.parents,
            taints=request.taints,
            labels=request.labels,
        )
        route = Route(address, Schema.bytes())
        return await self._ask_owner(route, write, timeout_s, request.node)

    async def _ask_owner(
        self, r: Route[Any], write: Write, timeout_s: float, node: str | None
    ) -> SiteWritten:
        me = self._me
        self._trust.require(Action.WRITE_REQUEST, r)
        self._seek_owner(r.addr)
        owners = self._owners(r, node)
        is_known = bool(owners) and self._clocks.is_fresh(owners[0])
        if not is_known or (r.address, node) in self._waiting or not self._connection.login_current.is_set():
            end = self._scope.loop.time() + timeout_s
            owners = await self._wait_for_owners(r, node, end)
            # Finding the owner used some of the time, and new grants may have arrived meanwhile.
            timeout_s = max(0.0, end - self._scope.loop.time())
            grants = [grant.raw for grant in me.grants.values()]
            write = structs.replace(write, wait_s=timeout_s * OWNER_SHARE, grants=grants)
        if len(owners) > 1:
            raise ConfigError(
                f"{', '.join(sorted(owner.name for owner in owners))} all accept requests for {r.text}",
                fix="choose one with node=",
                item=r.text,
            )
        subject = self._connection.subjects.route("w", r.addr)
        write = _within(write, timeout_s, self._clocks.now_ms(owners[0]))
        try:
            document = await self._requester.send(owners[0], write, subject, timeout_s)
        except TransportTimeout:
            self._clocks.doubt(owners[0])
            raise
        return SiteWritten(_decode(document, owners[0]), owners[0].name)

    async def _wait_for_owners(self, r: Route[Any], node: str | None, end: float) -> list[Identity]:
        """Return the owners, after all earlier requests for the route have received them."""
        if (r.address, node) not in self._waiting:
            self._scope.spawn(f"looking for the owner of {r.text}", self._search(r, node))
        owners_found: asyncio.Future[list[Identity]] = self._scope.loop.create_future()
        self._waiting.setdefault((r.address, node), []).append(owners_found)
        try:
            async with asyncio.timeout_at(end):
                return await owners_found
        except TimeoutError:
            raise _no_owner(r, node) from None

    async def _search(self, r: Route[Any], node: str | None) -> None:
        """Look for the owners, and read the clock of a single one, while requests wait for them."""
        waiting = self._waiting[r.address, node]
        await self._connection.wait_for_login()
        while waiting:
            owners = self._owners(r, node)
            refusal = None
            try:
                if len(owners) == 1 and not self._clocks.is_fresh(owners[0]):
                    await self._clocks.read(owners[0])
            except TransportTimeout:
                owners = []
            except MeshfoldError as error:
                refusal = error
            for waiter in waiting:
                if refusal is not None and not waiter.done():
                    waiter.set_exception(refusal)
                elif owners and not waiter.done():
                    waiter.set_result(owners)
            waiting[:] = [waiter for waiter in waiting if not waiter.done()]
            # Until these requests have been sent, new ones queue up behind them.
            await asyncio.sleep(0 if owners else LOOK_S)
        del self._waiting[r.address, node]

    def _owners(self, r: Route[Any], node: str | None = None) -> list[Identity]:
        """Return the live nodes that share the route and may own it, or only the one named `node`."""
        directory = self._trust.directory
        book = self._trust.book
        return [
            owner
            for tag in directory.owners(r.address)
            if (owner := directory.lookup(tag)) is not None and node in (None, owner.name)
            if book.probe(tag, Action.OWN, r.addr).allowed
        ]


def _within(write: Write, seconds: float, owner_now_ms: int) -> Write:
    seconds = min(seconds, TIMEOUT_S_MAX)
    return structs.replace(write, within_s=seconds, deadline_ms=owner_now_ms + int(1000 * seconds))


def _no_owner(r: Route[Any], node: str | None) -> TransportTimeout:
    return TransportTimeout(
        f"no node that answered shares {r.text}{'' if node is None else f' as {node}'}; nothing was sent",
        fix="check with `meshfold status` that its owner is running and reachable;"
        " the owner must call node.bridge.share(route)",
        subject=r.text,
    )


def _decode(document: bytes, owner: Identity) -> WriteOutcome:
    try:
        return WRITE_OUTCOME.decode_untrusted(document, "format")
    except FrameRejected as error:
        what = f"{owner.name} sent an invalid response to a write request: {error.what}"
        raise FrameRejected(error.reason, what) from None


def _read[T](r: Route[T], outcome: WriteOutcome, owner: str) -> WriteResponse[T]:
    if outcome.error is not None:
        raise outcome.error.to_error(owner)
    try:
        return WriteResponse(outcome.write, owner, outcome.state, _reported(r, outcome))
    except (SchemaMismatch, DecodeError) as error:
        return WriteResponse(outcome.write, owner, outcome.state, None, error)


def _reported(r: Route[Any], outcome: WriteOutcome) -> Any:
    if outcome.value is None:
        return None
    if outcome.observed:
        return Schema.from_description(outcome.description).decode(outcome.value)
    return r.schema.decode(Converters(r).find(outcome.schema_id, outcome.description)(outcome.value))
