"""Authenticates requests, and charges them to the budgets of their tokens."""

import contextlib
from collections.abc import Generator, Sequence
from http import HTTPStatus
from typing import Final

from starlette.requests import Request

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.browser_checks import host_name, is_loopback
from meshfold_core.errors import GrantDenied
from meshfold_mesh.node import Node
from meshfold_mesh.node.tokens.principal import TokenPrincipal
from meshfold_mesh.protocol.limits import API_OPEN_REQUESTS, API_PRODUCERS, API_RESOURCES, API_WORK

__all__ = ("Access",)

#: The producer ids of each token that are not charged again.
PRODUCERS_MAX: Final = 1024


class Access:
    """The access control of one server.

    :param public: the routes that requests without a token may read
    :param grace_ms: the grace period of tokens, or None for that of the mesh
    """

    def __init__(self, node: Node, public: Sequence[str], grace_ms: int | None = None) -> None:
        self._grace_ms = grace_ms
        authenticator = self._tokens = node.tokens.authenticator
        self._anonymous = authenticator.anonymous(public) if public else None
        self.work = authenticator.budget(API_WORK)
        self._open_requests = authenticator.budget(API_OPEN_REQUESTS)
        self._resources = authenticator.budget(API_RESOURCES)
        self._new_producers = authenticator.budget(API_PRODUCERS)
        #: the party that was charged for each resource
        self._holders: dict[str, str] = {}
        self._producers: dict[str, BoundedDict[str, None]] = {}

    async def authenticate(self, request: Request) -> TokenPrincipal:
        """Return the principal of a request. It raises the errors of `NodeTokens.authenticate`."""
        scheme, _, secret = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer":
            # A browser's `EventSource` cannot set a header.
            secret = request.query_params.get("access_token", "") if request.method == "GET" else ""
        try:
            if secret:
                return await self._tokens.authenticate(secret.strip(), self._grace_ms)
            if self._anonymous is not None and is_loopback(host_name(request.headers.get("host", ""))):
                return self._anonymous
            fix = "send `Authorization: Bearer TOKEN`; `meshfold token create` creates one"
            raise GrantDenied("the request has no token", fix=fix)
        except GrantDenied as error:
            error.fields["http_status"] = HTTPStatus.UNAUTHORIZED
            raise

    def charge(self, principal: TokenPrincipal, work: int) -> None:
        """Charge work that is about to be done.

        :raises WouldBlock: if earlier work has used up the budget
        """
        if delay_s := self.work.delay_s(principal.name):
            error = self.work.error(principal.name)
            error.fields["retry_after_s"] = delay_s
            raise error
        self.work.add(principal.name, work)

    @contextlib.contextmanager
    def open_request(self, principal: TokenPrincipal, weight: int) -> Generator[None]:
        """Count a request as open during the block. Raises `WouldBlock` if the token has too many."""
        self._open_requests.charge(principal.name, weight)
        try:
            yield
        finally:
            self._open_requests.release(principal.name, weight)

    def hold(self, principal: TokenPrincipal, resource: str) -> None:
        """Charge a route or a consumer to its first user. Raises `TooLarge` if that has too many."""
        if resource not in self._holders:
            self._resources.charge(principal.name)
            self._holders[resource] = principal.name

    def release(self, resource: str) -> None:
        """Undo `hold`."""
        if (party := self._holders.pop(resource, None)) is not None:
            self._resources.release(party)

    def admit_producer(self, principal: TokenPrincipal, producer: str) -> None:
        """Count a producer of a token. Raises `WouldBlock` after too many new ones."""
        if principal.name not in self._producers:
            self._producers = {
                name: ids for name, ids in self._producers.items() if self._tokens.has_token(name)
            }
        known = self._producers.setdefault(principal.name, BoundedDict(PRODUCERS_MAX))
        if producer not in known:
            self._new_producers.charge(principal.name)
        known[producer] = None
