"""Replaces the signing keys for the NATS server after a voter was removed, without interrupting a node.

A generation of keys is derived from an enrol key, which only the remaining voters have. One record of the
control log drives the rotation, and every voter copies it to its authority folder:

1. The removal adds a generation. The leader makes the servers accept it as well.
2. The new generation signs, and running members fetch a new login.
3. After `HANDOVER_S`, the servers stop accepting earlier generations. Offline members return with their
   narrow login.

Invariant: step 3 waits until every voter has the new keys, because a voter that cannot log in cannot help to
elect the leader that would give them to it.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.ports.control_log import Versioned
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.files import write_private
from meshfold_mesh.member.enrolment.broker_keys import ACCOUNTS_CONF, BrokerKeys, KeyGeneration
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.voters import VOTER_STATE
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.voter_client import TRANSIENT
from meshfold_mesh.transport import NatsTransport
from meshfold_mesh.transport.broker import BrokerAccounts
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.account_updates import update_outdated_servers
from meshfold_mesh.voter.grants.login_revoker import LoginRevoker
from meshfold_security import Identity

__all__ = ("ROTATION_KEY", "BrokerKeyRotation", "with_generation", "write_configurations")

ROTATION_KEY: Final = "voters/broker-keys"
#: Seconds in which running members fetch a new login.
HANDOVER_S: Final = 30.0
STEP_S: Final = 1.0
#: Seconds between the leader's checks for a server of the cluster that has restarted with old keys.
SERVERS_S: Final = 10.0
_PROBLEM: Final = "the NATS keys of a removed voter are still valid"


class _Rotation(msgspec.Struct, frozen=True):
    """Like `BrokerKeys`, with the id of an enrol key for each generation after the first."""

    key_ids: tuple[int, ...] = ()
    signing: int = 0
    oldest: int = 0


_ROTATION: Final = Codec("control.broker_key_rotation", _Rotation, "json")


def with_generation(values: Mapping[str, Versioned], key_id: int) -> bytes:
    """Return the value for `ROTATION_KEY` that begins a rotation to the keys of an enrol key."""
    saved = values.get(ROTATION_KEY)
    rotation = _Rotation() if saved is None else _ROTATION.decode(saved.value)
    return _ROTATION.encode(structs.replace(rotation, key_ids=(*rotation.key_ids, key_id)))


class BrokerKeyRotation:
    """One voter's part in the rotation. It runs until its scope closes.

    :param notify: tells the member with a tag to fetch a new login
    """

    def __init__(
        self,
        scope: Scope,
        *,
        me: ThisNode,
        known_voters: KnownVoters,
        transport: NatsTransport,
        requester: Requester,
        control: Control,
        revoker: LoginRevoker,
        notify: Callable[[bytes], Awaitable[None]],
    ) -> None:
        self._scope = scope
        self._me = me
        self._known_voters = known_voters
        self._transport = transport
        self._requester = requester
        self._control = control
        self._authority = control.authority
        self._revoker = revoker
        self._notify = notify
        #: the version of the record in the folder, and the one that this voter has announced as the leader
        self._installed = 0
        self._announced = 0
        self._announced_s = 0.0
        self._checked_s = scope.loop.time()

    def start(self) -> None:
        """Follow the control log, and keep the servers up to date."""
        self._scope.every("NATS keys", STEP_S, self._follow, problem=_PROBLEM, quiet=TRANSIENT)
        self._scope.every("outdated NATS servers", STEP_S, self._check_servers, quiet=TRANSIENT)

    async def _check_servers(self) -> None:
        transport = self._transport
        now_s = self._scope.loop.time()
        is_due = self._control.leads and "," in self._me.context.url and now_s > self._checked_s + SERVERS_S
        if is_due or transport.narrow or not transport.connected:
            self._checked_s = now_s
            await update_outdated_servers(self._me.context, self._authority)
            if transport.narrow:
                await transport.renew()

    async def _follow(self) -> None:
        saved = self._control.log.state.values.get(ROTATION_KEY)
        if saved is None:
            return
        await self._revoker.follow_log()
        rotation = _ROTATION.decode(saved.value)
        if saved.version != self._installed:
            await self._control.fetch_enrol_key()
            await asyncio.to_thread(self._install, rotation, saved.version)
            self._installed = saved.version
        if waiting := await self._lead(rotation, saved.version) if self._control.leads else []:
            self._scope.report(
                "voters without NATS keys",
                f"{_PROBLEM} until {', '.join(waiting)} has the new ones; start or remove that voter",
            )
        else:
            self._scope.clear("voters without NATS keys")

    def _install(self, rotation: _Rotation, version: int) -> None:
        enrol_keys = self._control.enrol_keys
        # A rebuild can have lost an earlier key. The newest one takes its place.
        key_ids = (key_id if enrol_keys.has(key_id) else rotation.key_ids[-1] for key_id in rotation.key_ids)
        secrets = (enrol_keys.issuer(key_id).enrol_key.broker_secret() for key_id in key_ids)
        generations = (self._authority.broker_keys().generations[0], *map(KeyGeneration.of, secrets))
        self._authority.use_broker_keys(BrokerKeys(generations, rotation.signing, rotation.oldest, version))
        write_configurations(self._me.context.state_dir, self._authority.accounts)

    async def _lead(self, rotation: _Rotation, version: int) -> list[str]:
        """Take the next step if it is due. Return the names of the voters that it waits for."""
        newest = len(rotation.key_ids)
        if self._announced != version:
            await self._control.policy_store.lead()
            await self._revoker.push_accounts()
            self._authority.erase_recovery_login()
            if rotation.oldest < rotation.signing == newest:
                await all_of(self._notify(member.tag) for member in await self._control.members.all())
            self._announced = version
            self._announced_s = self._scope.loop.time()
        if rotation.signing < newest:
            await self._write(structs.replace(rotation, signing=newest), version)
        elif rotation.oldest < newest and self._scope.loop.time() > self._announced_s + HANDOVER_S:
            voters = list(self._known_voters.replicas.values())
            if waiting := [voter.name for voter in voters if not await self._has_keys(voter, version)]:
                return waiting
            await self._write(structs.replace(rotation, oldest=newest), version)
        return []

    async def _write(self, rotation: _Rotation, version: int) -> None:
        await self._control.log.compare_and_set(ROTATION_KEY, _ROTATION.encode(rotation), version)

    async def _has_keys(self, voter: Identity, version: int) -> bool:
        if self._me.is_ours(voter):
            return True
        with contextlib.suppress(MeshfoldError):
            return (await self._requester.ask(voter, VOTER_STATE, NOTHING)).broker_keys >= version
        return False


def write_configurations(state_dir: Path, accounts: BrokerAccounts) -> None:
    """Write `ACCOUNTS_CONF`, and update the server configurations that `meshfold init` wrote next to it."""
    write_private(state_dir / ACCOUNTS_CONF, accounts.config().encode())
    for path in sorted(state_dir.glob("nats-*.conf")):
        text = path.read_text()
        if (updated := accounts.updated(text)) != text:
            mode = path.stat().st_mode
            write_private(path, updated.encode())
            path.chmod(mode)
