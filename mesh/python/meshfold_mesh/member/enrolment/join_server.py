"""The issuer's side of the join protocol, which serves requests on the enrolment subject.

A request is untrusted until it proves that it knows the token's secret. The work is bounded: at most
`REQUESTS_MAX` concurrent requests, fewer per token, and one file read for each. A response is recorded before
it is sent, and is sent only to the inbox of its token.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import ConfigError, FrameRejected, MeshfoldError, NotLeader
from meshfold_core.model.registry import Action
from meshfold_core.ports.transport import Message, Transport
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.enrolment.authority_folder import AuthorityFolder
from meshfold_mesh.member.enrolment.enrolment import Predecessors
from meshfold_mesh.member.enrolment.invites import Admission, Invite
from meshfold_mesh.member.enrolment.join_client import JOIN_DOCUMENT, JoinDocument
from meshfold_mesh.member.enrolment.local_enrolment import (
    GRANT_MS,
    IDENTITY_MS,
    capabilities_for,
    closed_counterpart,
    narrow_login,
    sign_login,
)
from meshfold_mesh.member.enrolment.member_folder import MemberFile
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_security import Capability, Grant, Identity
from meshfold_security.join import (
    UNKNOWN_TOKEN_RESPONSE,
    JoinRequest,
    open_request,
)

__all__ = ("JoinServer", "Registry")

#: The maximum concurrent requests, in total and per token.
REQUESTS_MAX: Final = 16
REQUESTS_EACH_MAX: Final = 2
REQUEST_BYTES_MAX: Final = 4096


class Registry(Protocol):
    """The mesh state that a join server needs, and where it records the nodes that it admits."""

    async def find(self, token_id: bytes) -> Invite | None:
        """Return the invite of a token with all its uses, or None.

        Raises `NotLeader` if another server is responsible for the request.
        """
        ...

    async def record(self, invite: Invite, admission: Admission) -> None:
        """Record the next use of an invite durably. Raises a `MeshfoldError` if it is not recorded."""
        ...

    async def register(self, invite: Invite, identity: Identity, grants: list[Grant]) -> list[Grant]:
        """Record a node that an invite has admitted, and return its further grants.

        It is called again if the node retries its request.
        """
        ...

    def check_name(self, name: str, node_pub: bytes) -> None:
        """Raise `ConfigError` if the node may not have the name."""
        ...

    def predecessors(self, name: str) -> Predecessors | None:
        """Return the retired members that have had the name of a node that joins now."""
        ...

    def successor_roles(self, name: str) -> tuple[str, ...]:
        """Return the further roles of a node that joins with a token for exactly this name."""
        ...

    def voters(self) -> tuple[tuple[bytes, ...], VoterState]:
        """Return the identity records of the voters, and their list."""
        ...


class JoinServer:
    """Admits nodes that hold a join token."""

    def __init__(
        self,
        authority: AuthorityFolder,
        transport: Transport,
        subjects: Subjects,
        clock: HybridClock,
        *,
        url: str,
        registry: Registry,
        reject: Callable[[str, str], None],
    ) -> None:
        self._authority = authority
        self._registry = registry
        self._transport = transport
        self._subjects = subjects
        self._clock = clock
        self._url = url
        self._reject = reject
        self._answering = asyncio.Lock()
        #: the number of requests in progress, by token id
        self._open: Counter[bytes] = Counter()

    async def start(self, scope: Scope) -> None:
        """Serve requests until the scope closes. The broker has confirmed the subscription on return."""
        on_message = partial(self._on_message, scope.child("requests"))
        subscription = await self._transport.subscribe(self._subjects.every("e"), on_message)
        scope.defer(subscription.close)

    def _on_message(self, requests: Scope, message: Message) -> None:
        try:
            self._check(message)
        except FrameRejected as error:
            self._reject(error.reason, message.subject)
            return
        self._open[message.data[:16]] += 1
        requests.isolate("answering a join request", self._handle(message))

    def _check(self, message: Message) -> None:
        """Check that a request may be handled. The server restricts each token's login to its own subject.

        :raises FrameRejected: if it may not
        """
        if len(message.data) < 16:
            raise FrameRejected("short", "join request")
        token = message.data[:16]
        inbox = f"{self._subjects.enrol_inbox(token)}."
        if message.subject != self._subjects.enrol(token) or not (message.reply or inbox).startswith(inbox):
            raise FrameRejected("address", "a join request of another token")
        if (
            len(message.data) > REQUEST_BYTES_MAX
            or self._open.total() >= REQUESTS_MAX
            or self._open[token] >= REQUESTS_EACH_MAX
        ):
            raise FrameRejected("limit", "join requests")

    async def _handle(self, message: Message) -> None:
        token = message.data[:16]
        try:
            await self._work(message)
        finally:
            self._open[token] -= 1
            if not self._open[token]:
                del self._open[token]

    async def _work(self, message: Message) -> None:
        try:
            # One at a time: the use of a token is on disk before the next request is checked.
            async with self._answering:
                answer = await self.answer(message.data)
        except NotLeader:
            return
        except FrameRejected as error:
            self._reject(error.reason, message.subject)
            return
        except MeshfoldError:
            # The admission may not be recorded, so send no response. The node will retry.
            self._reject("limit", message.subject)
            return
        if message.reply:
            await self._transport.publish(message.reply, answer)

    async def answer(self, data: bytes) -> bytes:
        """Return the response to one request.

        :raises FrameRejected: if the request gets no response
        :raises MeshfoldError: any error of the registry
        """
        invite = await self._registry.find(data[:16])
        if invite is None:
            self._reject("member", "join request with an unknown token")
            return UNKNOWN_TOKEN_RESPONSE
        token = invite.token
        request = open_request(data, token, self._authority.issuer.enrol_key.join_private)
        if request.is_altered:
            self._reject("tag", f"token of {token.name}")
            text = "the token differs from the one that was issued: ask for a new one"
            return request.reject("altered", text)
        if self._clock.now_ms() > token.expires_ms:
            self._reject("time", f"token of {token.name}")
            return request.reject("expired", "the token has expired; ask for a new one")
        admission = invite.admission(request.body)
        if admission is None and invite.spent:
            self._reject("replay", f"token of {token.name}")
            code = "used"
            text = "the token was used by another request; if that was not yours, warn whoever invited you"
            if token.fleet:
                code = "spent"
                text = f"the token has already admitted its {invite.uses} nodes; ask for a new one"
            return request.reject(code, text)
        if admission is None:
            try:
                self._registry.check_name(token.node_name(request.node_pub), request.node_pub)
            except ConfigError as error:
                self._reject("member", f"token of {token.name}")
                return request.reject("name", f"{error.what}; {error.fix}")
            admission = self._admit(invite, request)
            await self._registry.record(invite, admission)
        document = JOIN_DOCUMENT.decode(admission.document)
        further = await self._registry.register(
            invite, Identity.parse(document.identity), list(map(Grant.parse, document.grants))
        )
        document = msgspec.structs.replace(
            document, grants=[*document.grants, *(grant.raw for grant in further)]
        )
        return request.grant(self._with_our_certificate(document), self._authority.issuer)

    def _with_our_certificate(self, document: JoinDocument) -> bytes:
        """Encode a document that another voter may have created.

        The first certificate must be that of the issuer that signs the response.
        """
        certificates = dict.fromkeys((self._authority.issuer.certificate.raw, *document.member.certificates))
        member = msgspec.structs.replace(document.member, certificates=tuple(certificates))
        state = self._registry.voters()[1].encode()
        return JOIN_DOCUMENT.encode(msgspec.structs.replace(document, member=member, voter_state=state))

    def _capabilities(self, invite: Invite, name: str) -> list[Capability]:
        """The capabilities of the new node.

        In a fleet they depend on its name, which was not known when the token was created.
        """
        if invite.token.fleet and invite.capabilities:
            return list(capabilities_for(name, is_open=self._authority.is_open))
        invited = [Capability(Action(actions), pattern) for actions, pattern in invite.capabilities]
        return invited if self._authority.is_open else list(closed_counterpart(name, invited) or invited)

    def _admit(self, invite: Invite, request: JoinRequest) -> Admission:
        token = invite.token
        issuer = self._authority.issuer
        now_ms = self._clock.now_ms()
        name = token.node_name(request.node_pub)
        identity = issuer.issue_identity(
            node_pub=request.node_pub,
            wrap_pub=request.wrap_pub,
            channel_pub=request.channel_pub,
            login_pub=request.login_pub,
            name=name,
            roles=(*token.roles, *(() if token.fleet else self._registry.successor_roles(name))),
            not_before_ms=now_ms,
            not_after_ms=now_ms + IDENTITY_MS,
        )
        capabilities = self._capabilities(invite, name)
        grants = (
            [issuer.issue_grant(identity.node_pub, capabilities, not_after_ms=now_ms + GRANT_MS)]
            if capabilities
            else []
        )
        voters, _ = self._registry.voters()
        login = sign_login(self._authority, identity, grants, self._subjects, voters, now_ms)
        narrow = narrow_login(self._authority, identity)
        trust = issuer.trust
        member = MemberFile.of(token.mesh, token.url or self._url, self._subjects.site, trust, voters)
        member = msgspec.structs.replace(member, predecessors=self._registry.predecessors(name))
        document = JoinDocument(
            member=member,
            identity=identity.raw,
            grants=[grant.raw for grant in grants],
            login_jwt=login,
            narrow_jwt=narrow,
        )
        return Admission(request.body, JOIN_DOCUMENT.encode(document))
