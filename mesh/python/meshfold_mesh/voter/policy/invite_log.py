"""Join tokens and their uses in the control log.

The log lets any voter admit a node, and ensures that no token is used too often.

invite/ID          expiry 8 | id of an enrol key 8 | the invite, encrypted under that key;
                   only the expiry if it was withdrawn
invite-use/ID/N    the Nth request that used it, and its response
"""

from typing import Final

import msgspec

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import NoQuorum
from meshfold_core.record_codec import Codec
from meshfold_mesh.member.enrolment.invites import INVITE_RECORD, KEPT_MS, Admission, Invite
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.voter.policy.enrol_keys import EnrolKeys
from meshfold_security import seal_secret, unseal_secret

__all__ = ("InviteLog",)

INVITES: Final = "invite/"
USES: Final = "invite-use/"
_ADMISSION: Final = Codec("control.admission", Admission)


class InviteLog:
    """The invites in the control log. Reads see this voter's applied state; writes raise the log's errors."""

    def __init__(self, log: RaftLog, enrol_keys: EnrolKeys) -> None:
        self._log = log
        self._enrol_keys = enrol_keys
        #: The last result of `fleets_until_ms` with its argument, until the log changes.
        self._fleets: tuple[int | None, int] | None = None
        #: `prune` has nothing to do up to this time.
        self._kept_until_ms = 0
        for prefix in (INVITES, USES):
            log.state.observe(prefix, lambda *_: self._forget_times())

    def _forget_times(self) -> None:
        self._fleets = None
        self._kept_until_ms = 0

    def _key(self, key_id: int) -> bytes:
        return self._enrol_keys.issuer(key_id).enrol_key.invites_key()

    def knows(self, token_id: bytes, *, withdrawn: bool = False) -> bool:
        """Whether the log has a token; with `withdrawn`, whether it has it as withdrawn."""
        saved = self._log.state.values.get(INVITES + token_id.hex())
        return saved is not None and not (withdrawn and saved.value[8:])

    def find(self, token_id: bytes) -> Invite | None:
        """The invite of a token with its uses; None if it is unknown or withdrawn."""
        values = self._log.state.values
        saved = values.get(INVITES + token_id.hex())
        if saved is None or not saved.value[8:]:
            return None
        key = self._key(int.from_bytes(saved.value[8:16]))
        invite = INVITE_RECORD.decode(unseal_secret(saved.value[16:], key=key))
        while (use := values.get(_next_use(invite))) is not None:
            invite.admissions.append(_ADMISSION.decode(use.value))
        return invite

    def fleets_until_ms(self, now_ms: int) -> int | None:
        """Return the earliest time at which a fleet with an open token is left without one, or None."""
        if self._fleets is not None:
            until_ms, since_ms = self._fleets
            if since_ms <= now_ms and (until_ms is None or now_ms <= until_ms):
                return until_ms
        latest = {
            invite.token.name: invite.token.expires_ms
            for invite in self.all(now_ms)
            if invite.token.fleet and not invite.spent
        }
        self._fleets = min(latest.values(), default=None), now_ms
        return self._fleets[0]

    def open_for(self, node: str, now_ms: int) -> list[str]:
        """The ids of the tokens that can still admit a node of this name, or another one of its fleet."""
        return [
            invite.token.id.hex()
            for invite in self.all(now_ms)
            if not invite.spent
            and invite.token.name == (node.rpartition("-")[0] if invite.token.fleet else node)
        ]

    def all(self, valid_ms: int = 0) -> list[Invite]:
        """Every invite that is not withdrawn, and has not expired by `valid_ms`, in the order of expiry."""
        invites = (
            self.find(bytes.fromhex(key.removeprefix(INVITES)))
            for key, saved in self._log.state.snapshot(INVITES).items()
            if int.from_bytes(saved.value[:8], "big") >= valid_ms
        )
        return sorted(
            (invite for invite in invites if invite is not None), key=lambda invite: invite.token.expires_ms
        )

    async def add(self, invite: Invite) -> None:
        """Add an invite and the uses that it names, unless the log knows the token."""
        unused = msgspec.structs.replace(invite, admissions=[])
        key_id = self._enrol_keys.current_id
        sealed = seal_secret(INVITE_RECORD.encode(unused), key=self._key(key_id))
        value = _expiry(invite) + key_id.to_bytes(8) + sealed
        for admission in invite.admissions:
            await self._log.compare_and_set(_next_use(unused), _ADMISSION.encode(admission), 0)
            unused.admissions.append(admission)
        await self._log.compare_and_set(INVITES + invite.token.id.hex(), value, 0)

    async def withdraw(self, invite: Invite) -> None:
        """Withdraw a token permanently."""
        await self._log.put(INVITES + invite.token.id.hex(), _expiry(invite))

    async def use(self, invite: Invite, admission: Admission) -> None:
        """Record the use that follows those of `invite`.

        :raises NoQuorum: if another request was recorded in its place
        """
        if await self._log.compare_and_set(_next_use(invite), _ADMISSION.encode(admission), 0) is None:
            raise NoQuorum("another request used the token at the same time", fix="try again", group=GROUP)

    async def prune(self, now_ms: int) -> None:
        """Delete tokens that expired long ago."""
        if now_ms <= self._kept_until_ms:
            return
        invites = self._log.state.snapshot(INVITES).items()
        ends_ms = {key: int.from_bytes(saved.value[:8], "big") + KEPT_MS for key, saved in invites}
        self._kept_until_ms = min(ends_ms.values(), default=now_ms)
        for key, end_ms in ends_ms.items():
            if end_ms < now_ms:
                for old in (*self._log.state.snapshot(USES + key.removeprefix(INVITES)), key):
                    await self._log.delete(old)


def _expiry(invite: Invite) -> bytes:
    return invite.token.expires_ms.to_bytes(8, "big")


def _next_use(invite: Invite) -> str:
    return f"{USES}{invite.token.id.hex()}/{len(invite.admissions)}"
