"""Maintains a connection to a relay, and admits the sites that join through it.

One client serves either all sites that have joined one of this site's links, or one site that this site has
joined.
"""

import re
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, NamedTuple

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import ConfigError, FrameRejected, MeshfoldError, WiringError
from meshfold_core.logs import get_logger
from meshfold_mesh.protocol.limits import OPEN_ADMISSIONS, SITE_ADMISSIONS
from meshfold_mesh.protocol.link_table import LinkTable
from meshfold_mesh.protocol.link_token import SiteIntroduction
from meshfold_mesh.protocol.links import LINK_ADMIT, AdmitSite, LinkedSite, LinkPlan, PlannedLink
from meshfold_mesh.sites.connection.listener import serve
from meshfold_mesh.sites.connection.relay_access import RelayAccess
from meshfold_mesh.sites.connection.relay_connection import RelayConnection, caller, subject_prefix
from meshfold_mesh.sites.link import RETRY_S
from meshfold_mesh.sites.parts import LinkParts
from meshfold_security.tunnel import Application, Card, LinkKey, read_application

__all__ = ("RelayClient", "RelayPlan", "trusted_relays", "with_servers")

#: The party of all sites whose token is not valid. They only learn why they are rejected.
UNINVITED: Final = "a site without a valid token"
#: The maximum distinct rejections that are logged in one run.
LOGGED_MAX: Final = 256

_log = get_logger("meshfold.mesh")


class RelayPlan(NamedTuple):
    """The configuration of a `RelayClient`. The client is replaced when it changes."""

    link: str
    key_id: int
    url: str
    listen: str
    ours: Card
    #: the card of the site that this site has joined, or None if other sites join this one
    theirs: Card | None
    #: whether this site's relay password or token may be sent to `url`
    is_trusted: bool
    #: the subjects of the server on `listen`, if this client runs that server
    served: tuple[str, ...] = ()

    @classmethod
    def of(cls, link: PlannedLink, site: LinkedSite | None, trusted: Collection[str]) -> RelayPlan:
        """Return the plan for a site, or for sites that have yet to join if `site` is None.

        :param trusted: the result of `trusted_relays`
        """
        table = link.table
        theirs = site.card if site is not None and site.application else None
        url = _own_url(table) or (site.relay if site is not None else "")
        return cls(table.name, link.key_id, url, table.listen, link.card, theirs, url in trusted)


def with_servers(clients: Collection[RelayPlan]) -> dict[RelayPlan, RelayPlan]:
    """Map each plan to its final form.

    For a link with `listen`, one client runs the server for all clients of that link.
    """
    final = {client: client for client in clients}
    for link in sorted({client.link for client in clients if client.listen}):
        subjects = {
            f"{subject_prefix(client.theirs or client.ours)}.>": client
            for client in clients
            if client.link == link
        }
        first = subjects[min(subjects)]
        final[first] = first._replace(served=tuple(sorted(subjects)))
    return final


def _own_url(table: LinkTable) -> str:
    return f"nats://{table.listen}" if table.listen else table.relay


def trusted_relays(plan: LinkPlan) -> set[str]:
    """Return the relays that this site's rules name, or the only relay if just one is in use.

    Other relays are not trusted, because a remote site could put any URL in its token.
    """
    own = {link.table.name: _own_url(link.table) for link in plan.links}
    named = set(own.values()) - {""}
    used = named | {site.relay for site in plan.sites if own.get(site.link) == ""}
    return used if len(used) == 1 else named


class RelayClient:
    """Stays connected until its scope closes, and passes the applications of unknown sites to the voters.

    :param on_problem: called when `problems` has changed
    :param on_admitted: called when the voters have admitted a site
    """

    def __init__(
        self,
        parts: LinkParts,
        scope: Scope,
        plan: RelayPlan,
        seed: bytes,
        access: RelayAccess,
        *,
        on_problem: Callable[[], None],
        on_admitted: Callable[[], None],
    ) -> None:
        self._parts = parts
        self.scope = scope
        self._plan = plan
        self._key = LinkKey(seed)
        self._on_problem = on_problem
        self._on_admitted = on_admitted
        self._admitting: set[str] = set()
        self._attempts = parts.me.budgets.create(SITE_ADMISSIONS, f"the link {plan.link}")
        self._open = parts.me.budgets.shared(OPEN_ADMISSIONS)
        #: see `PlannedLink.tokens`
        self.tokens: Collection[str] = ()
        #: by caller: the hellos of admitted sites, until their ends start
        self._hellos: dict[str, bytes] = {}
        self._logged: set[str] = set()
        self.problems = {"relay": "", "server": ""}
        self.relay = RelayConnection(
            scope,
            plan.theirs or plan.ours,
            joiner=plan.theirs and plan.ours,
            on_problem=partial(self._set_problem, "relay"),
            stranger=self._on_unknown_site,
        )
        if plan.served:
            scope.every("listening", RETRY_S, self._listen)
        scope.every("connecting", RETRY_S, partial(self._connect, access))

    def _set_problem(self, subject: str, problem: str = "") -> None:
        if self.problems[subject] == problem:
            return
        self.problems[subject] = problem
        self._on_problem()
        if not problem:
            self.scope.clear(subject)
        elif self._plan.theirs is None:
            # A joining site may be offline for as long as the rules allow, but a site that others join must
            # be reachable.
            self.scope.report(subject, f"the {subject} of the link {self._plan.link}: {problem}")

    async def _connect(self, access: RelayAccess) -> None:
        if not self._plan.is_trusted:
            access = access.withholding(f'add relay = "{self._plan.url}" to [links.{self._plan.link}]')
        try:
            await self.relay.run(self._plan.url, access, partial(self._set_problem, "relay"))
        except ConfigError as error:
            self._set_problem("relay", str(error))

    async def _listen(self) -> None:
        folder = self._parts.me.store.restart_state.folder / "relays" / self._plan.link
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        try:
            await serve(folder, self._plan.listen, self._plan.served, partial(self._set_problem, "server"))
        except MeshfoldError as error:
            self._set_problem("server", str(error))

    def take_hello(self, card: Card) -> bytes | None:
        """Remove and return the hello of a site that was just admitted, so that it need not send it again."""
        return self._hellos.pop(caller(card), None)

    def _on_unknown_site(self, name: str, hello: bytes) -> None:
        if self._plan.theirs is not None or name in self._admitting:
            return
        try:
            application = read_application(self._key, hello)
            introduction = SiteIntroduction.parse(application.introduction)
        except FrameRejected as error:
            self._parts.diagnostics.refusals.reject(error.reason, f"the link {self._plan.link}")
            return
        token = introduction.token_id.hex()
        group = token if token in self.tokens else UNINVITED
        # A site that finds no room repeats its hello.
        if caller(application.card) != name or not self._open.has_room(group):
            return
        # The name is only a claim, and hellos with an earlier token can be replayed.
        party = f"@{re.sub('[^a-z0-9-]', '?', introduction.name)} (key {name}, token {token[:8]})"
        if self._attempts.try_charge(party) and (group != UNINVITED or self._attempts.try_charge(UNINVITED)):
            self._admitting.add(name)
            self._open.add(group)
            self.scope.isolate("admitting a site", self._admit(name, group, hello, application))

    async def _admit(self, name: str, group: str, hello: bytes, application: Application) -> None:
        try:
            await self._parts.voter_client.ask(
                LINK_ADMIT, AdmitSite(self._plan.link, hello, self._plan.key_id)
            )
            self._hellos[name] = hello
            self._on_admitted()
        except (ConfigError, WiringError) as error:
            self.relay.send(name, application.refuse(error.what))
            if error.what not in self._logged and len(self._logged) < LOGGED_MAX:
                self._logged.add(error.what)
                _log.warning("the link %s rejected a site: %s", self._plan.link, error)
        finally:
            self._admitting.discard(name)
            self._open.release(group)
