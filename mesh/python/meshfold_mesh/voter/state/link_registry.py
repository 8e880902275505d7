"""The records about other sites in the control log.

| key below `link/` | record |
|---|---|
| `site/NAME` | a site that is or was linked |
| `token/ID` | a token that was written here, and who has used it |
| `revoked/NAME` | the producers that a site has revoked, and when this one learned of it |
| `voters/FINGERPRINT` | the last voter lists of another mesh, and when this one learned of them |
"""

from itertools import takewhile
from typing import Final

import msgspec

from meshfold_consensus.key_value_store import KeyValueStore
from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import VersionConflict
from meshfold_core.record_codec import Codec, EarlierShape
from meshfold_mesh.protocol.links import LinkedSite
from meshfold_security import IssuerCertificate, Trust
from meshfold_security.root_chain import RootChain

__all__ = ("SITES", "TOKENS", "IssuedToken", "LinkRegistry", "RemoteVoters", "Revoked", "sites_with_next_key")


PREFIX: Final = "link/"
SITES: Final = f"{PREFIX}site/"
TOKENS: Final = f"{PREFIX}token/"
#: By site, after the root keys were replaced: the enrol key that this end had then, and its successor.
_NEXT_KEYS: Final = f"{PREFIX}next-key/"
#: By a hash of producer and route: key epochs, each with the time in ns after which no voucher for an earlier
#: epoch may be used.
Revoked = dict[str, list[tuple[tuple[int, ...], int]]]
_SITE: Final = Codec("control.linked_site", LinkedSite)
_REVOKED: Final = Codec("control.link_revocations", Revoked)


class IssuedToken(msgspec.Struct, frozen=True):
    """A token of a link."""

    link: str
    #: the name that joining sites use for this site
    our_name: str
    until_ms: int
    uses: int
    #: the index of the control log at which it was written
    written_at: int
    #: the enrol key from which its secret, and the key of this end, are derived
    key_id: int
    #: the sites that it has admitted
    sites: tuple[str, ...] = ()


_TOKEN: Final = Codec("control.link_token", IssuedToken)


class _RemoteVotersV3(msgspec.Struct, frozen=True, array_like=True):
    """The fields that `RemoteVoters` has had since level 3."""

    number: int
    issued_ms: int
    #: the identity keys of the voters' issuers
    issuers: tuple[bytes, ...]
    voucher_pub: bytes
    #: the time in ns after which no voucher of an excluded issuer may be used
    since_ns: int
    #: whether a removed voter may still know the keys of the routes that the mesh receives
    must_rotate: bool


class RemoteVoters(_RemoteVotersV3, frozen=True):
    """A voter list of another mesh."""

    #: how often the root keys had been replaced
    rotations: int = 0

    def excludes(self, issuer: IssuerCertificate, rotations: int) -> bool:
        """Return whether an issuer had been removed, as opposed to being listed or added later.

        :param rotations: how often the root keys had been replaced when they certified it
        """
        if rotations != self.rotations:
            return rotations < self.rotations
        return issuer.identity_pub not in self.issuers and issuer.not_before_ms <= self.issued_ms


_VOTERS: Final = Codec(
    "control.remote_voters", list[RemoteVoters], since=4, earlier=[EarlierShape(3, list[_RemoteVotersV3])]
)


def sites_with_next_key(state: KeyValueStore, key_id: int) -> dict[str, bytes]:
    """Return the log values that move the ends of all links to another enrol key."""
    sites = (_SITE.decode(saved.value) for saved in state.snapshot(SITES).values())
    return {_NEXT_KEYS + site.name: b"%d %d" % (site.key_id, key_id) for site in sites if not site.removed_at}


class LinkRegistry:
    """Reads this voter's copy of the records. Changes raise the same errors as `ControlLog.put`."""

    def __init__(self, log: RaftLog) -> None:
        self._log = log

    def _get[T](self, key: str, codec: Codec[T]) -> T | None:
        saved = self._log.state.values.get(PREFIX + key)
        return None if saved is None else codec.decode(saved.value)

    def _all[T](self, prefix: str, codec: Codec[T]) -> dict[str, T]:
        return {
            key.removeprefix(PREFIX + prefix): codec.decode(saved.value)
            for key, saved in sorted(self._log.state.snapshot(PREFIX + prefix).items())
        }

    @property
    def index(self) -> int:
        """The last index of the control log."""
        return self._log.state.applied

    @property
    def sites_version(self) -> int:
        """A version that changes whenever the record of any site changes."""
        return max((saved.version for saved in self._log.state.snapshot(SITES).values()), default=0)

    def site(self, name: str) -> LinkedSite | None:
        """Return a site, even if it was removed."""
        return self._get(f"site/{name}", _SITE)

    def sites(self) -> list[LinkedSite]:
        """Return all sites by name, including removed ones."""
        return list(self._all("site/", _SITE).values())

    def token(self, token_id: str) -> IssuedToken | None:
        """Return a token by its id in hex, even if it has expired."""
        return self._get(f"token/{token_id}", _TOKEN)

    def tokens(self) -> dict[str, IssuedToken]:
        """Return the tokens by their ids in hex, including expired ones."""
        return self._all("token/", _TOKEN)

    def revoked(self, site: str) -> Revoked:
        """What a site has revoked."""
        return self._get(f"revoked/{site}", _REVOKED) or {}

    def voters(self, fingerprint: str) -> list[RemoteVoters]:
        """Return the known voter lists of another mesh, oldest first."""
        return self._get(f"voters/{fingerprint}", _VOTERS) or []

    def voters_pub(self, site: LinkedSite) -> bytes:
        """Return the newest key for which vouchers to a site are encrypted."""
        lists = self.voters(site.card.fingerprint)
        return lists[-1].voucher_pub if lists else site.voters_pub

    def removed_ns(self, mesh: Trust, issuer: IssuerCertificate) -> int | None:
        """Return since when an issuer of another mesh is rejected, or None if it is not.

        :param mesh: the root keys that have certified it
        :raises FrameRejected: if they contradict the known ones
        """
        if known := self.roots(mesh.fingerprint):
            Trust(mesh.cluster, *RootChain(known).last, roots=known).with_roots(mesh.roots)
        lists = reversed(self.voters(mesh.fingerprint))
        excluding = takewhile(lambda voters: voters.excludes(issuer, mesh.chain.rotations), lists)
        return min((voters.since_ns for voters in excluding), default=None)

    def next_key_id(self, site: LinkedSite) -> int | None:
        """Return the enrol key to which the end of a link has yet to change."""
        saved = self._log.state.values.get(_NEXT_KEYS + site.name)
        before, after = (None, None) if saved is None else map(int, saved.value.split())
        return after if before == site.key_id else None

    def roots(self, fingerprint: str) -> bytes:
        """Return the known `RootChain` of another mesh."""
        saved = self._log.state.values.get(f"{PREFIX}roots/{fingerprint}")
        return b"" if saved is None else saved.value

    async def put_roots(self, mesh: Trust) -> None:
        """Save the root chain of another mesh."""
        await self._log.put(f"{PREFIX}roots/{mesh.fingerprint}", mesh.roots)

    async def put_voters(self, fingerprint: str, lists: list[RemoteVoters]) -> None:
        """Save the voter lists of another mesh."""
        await self._log.put(f"{PREFIX}voters/{fingerprint}", _VOTERS.encode(lists))

    async def put_site(self, site: LinkedSite, before: LinkedSite | None) -> None:
        """Save a site whose record was `before`.

        :raises VersionConflict: if it has changed since
        """
        key = SITES + site.name
        saved = self._log.state.values.get(key)
        version = 0 if saved is None else saved.version
        value = _SITE.encode(site)
        if self.site(site.name) != before or await self._log.compare_and_set(key, value, version) is None:
            raise VersionConflict(
                f"the record of the site {site.name} was changed meanwhile", fix="try again"
            )

    async def put_token(self, token_id: str, token: IssuedToken) -> None:
        """Save a token."""
        await self._log.put(TOKENS + token_id, _TOKEN.encode(token))

    async def remove_token(self, token_id: str) -> None:
        """Remove a token."""
        await self._log.delete(TOKENS + token_id)

    async def put_revoked(self, site: str, revoked: Revoked) -> None:
        """Save what a site has revoked."""
        await self._log.put(f"{PREFIX}revoked/{site}", _REVOKED.encode(revoked))
