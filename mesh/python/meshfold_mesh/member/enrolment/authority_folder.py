"""The folder of a mesh's authority: its encrypted root, online issuer, broker accounts and invites.

cluster          the mesh's id
root.sealed      identity root, grant root, broker operator and account keys,
                 encrypted with a passphrase or key file
broker.json      operator and account JWTs; public
backup.pub       the key for which backups are encrypted, signed by the root
revoked.json     logins that the broker rejects
issuer/          keys of the online issuer, its certificate and delegation, and the root chain
access           `open` if every node may read everything and lead every election, else `closed`
invites/         one file for each join token
grace            the grace period of a new mesh in ms, if it is not the default

Every voter has such a folder. The keys that sign identities and grants are its own;
the rest is the same at all voters.
"""

import os
import shutil
import threading
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold_core.errors import ConfigError
from meshfold_core.formats import Format
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.files import as_config_error, write_private
from meshfold_mesh.member.enrolment.broker_keys import (
    BrokerKeys,
    KeyGeneration,
    LoginScope,
    derive,
    scope_templates,
)
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.transport import Login
from meshfold_mesh.transport.broker import (
    BrokerAccounts,
    Permissions,
    account_update_subject,
    mint_account,
    mint_user,
)
from meshfold_mesh.transport.broker.jwt import SYSTEM, key_text, mint_operator, public_key
from meshfold_mesh.transport.login import jwt_issuer
from meshfold_security import Authority, Issuer, seal_secret, unseal_secret
from meshfold_security.backup import backup_key_record
from meshfold_security.issuer_validity import ISSUER_VALIDITY_MS
from meshfold_security.keys import destroy, load_secret, save_secret
from meshfold_security.policy_record import GRACE_MS
from meshfold_security.root_chain import RootChain

__all__ = ("AuthorityFolder", "RootLock")

SECRET_BYTES: Final = 4 * 32
#: The maximum lifetime of a login, except for narrow logins.
LOGIN_S_MAX: Final = 86_400
SYSTEM_LOGIN_S: Final = 60
#: The time that a backup of the store, or its restore, may take.
STORE_LOGIN_S: Final = 6 * 3600
#: How long after a rebuild its voter can update a server that accepts none of the keys in its folder.
RECOVERY_LOGIN_S: Final = 7 * 86_400
#: Files in `issuer/`. The operator's signing key signs accounts, which only a system login can install.
OPERATOR_KEY: Final = "operator.key"
BROKER_KEYS: Final = "broker.key"
RECOVERY_LOGIN: Final = "recovery.key"
BACKUP_KEY: Final = "backup.pub"
#: The fields of `BrokerAccounts` that `broker.json` has in hex.
_HEX_FIELDS: Final = ("account_pub", "system_pub", "rebuild_pub", "narrow_pubs")
#: A Unix time in seconds that is later than any login, so that all logins of a retired node are rejected.
FOR_GOOD_S: Final = 2**40
#: The number of retired nodes that the broker still rejects after their last expiring login has expired.
#: Older ones can reach the voters, which reject them.
RETIRED_KEPT: Final = 1024
#: The files that a new voter receives: its own keys, and copies of shared files. The last one marks the
#: folder as complete.
_OWN: Final = ("identity.key", "grant.key", "enrol.key", "certificate", "delegation", "roots")
_COPIED: Final = (
    "cluster",
    "access",
    "broker.json",
    BACKUP_KEY,
    f"issuer/{OPERATOR_KEY}",
    f"issuer/{BROKER_KEYS}",
    "root.sealed",
)
_KEYS: Final = Codec("authority.broker_keys", BrokerKeys)
_ACCOUNTS: Final = Codec("authority.broker_accounts", dict[str, str], "json")


class RootLock(msgspec.Struct, frozen=True):
    """The secret that encrypts the root key. Its repr is redacted."""

    passphrase: bytes | None = None
    key: bytes | None = None

    @classmethod
    def file(cls, path: Path) -> RootLock:
        """Read a key file of 32 bytes, mode 0600.

        :raises ConfigError: if it is missing, readable by others or of another length
        """
        return cls(key=load_secret(path))

    @classmethod
    def new_file(cls, path: Path) -> RootLock:
        """Write a key file with random bytes.

        :raises ConfigError: if the file exists, or cannot be written
        """
        with as_config_error("write the key file"):
            save_secret(path, os.urandom(32))
        return cls.file(path)

    def __repr__(self) -> str:
        return "RootLock(REDACTED)"


class _Revoked(msgspec.Struct, forbid_unknown_fields=True):
    #: revocations of the policy that were applied here, in hex
    seen: list[str] = []
    #: login key in hex -> Unix time in seconds until which issued logins are rejected
    logins: dict[str, int] = {}
    #: login key of a retired node in hex -> when its last expiring login expires. All its logins are
    #: rejected.
    retired: dict[str, int] = {}


_REVOKED: Final = Codec("authority.revoked_logins", _Revoked, "json")


@dataclass(frozen=True, repr=False)
class _BrokerSecrets:
    operator: bytes
    account: bytes
    operator_signing: bytes
    #: the secret of the first `KeyGeneration`
    first: bytes

    @classmethod
    def generate(cls) -> _BrokerSecrets:
        return cls(*(os.urandom(32) for _ in range(4)))

    @property
    def system(self) -> bytes:
        return derive(self.account, "system account")


class AuthorityFolder:
    """A mesh's authority. Anyone who can read the folder can admit nodes; the root key stays encrypted."""

    def __init__(self, path: Path, issuer: Issuer, accounts: BrokerAccounts) -> None:
        self.path = path
        self.issuer = issuer
        self.accounts = accounts
        self._operator_key = load_secret(path / "issuer" / OPERATOR_KEY)
        self._revoked = _Revoked()
        #: prevents a thread that reads the file from undoing a revocation that another thread is about to
        #: write
        self._revoked_lock = threading.Lock()
        #: spared login key -> until when its logins were rejected before it was spared, or 0
        self._spared: dict[bytes, int] = {}

    @property
    def cluster(self) -> bytes:
        """The mesh's id."""
        return self.issuer.cluster

    @property
    def is_open(self) -> bool:
        """Whether every node may read everything and lead every election, regardless of the rules.

        This mode is meant for development.
        """
        path = self.path / "access"
        return path.exists() and path.read_bytes() == b"open"

    def mark_closed(self) -> None:
        """Record that the rules have closed the mesh, so that new nodes get only their own routes."""
        write_private(self.path / "access", b"closed")

    @classmethod
    def open_or_found(cls, state_dir: Path, now_ms: int) -> AuthorityFolder:
        """Open the authority of an open mesh. On first use it is created, with its key file beside it."""
        folder = state_dir / "authority"
        key_file = state_dir / "root.key"
        if not (folder / "root.sealed").exists():
            lock = RootLock.file(key_file) if key_file.exists() else RootLock.new_file(key_file)
            return cls.found(folder, os.urandom(16), lock, now_ms, is_open=True)
        return cls.open(folder)

    @classmethod
    def found(
        cls,
        path: Path,
        cluster: bytes,
        lock: RootLock,
        now_ms: int,
        *,
        is_open: bool = False,
        recovery_hash: bytes = b"",
    ) -> AuthorityFolder:
        """Create the authority of a new mesh.

        :param is_open: see `is_open`
        :param recovery_hash: `RecoveryKey.hash`, if the mesh has a recovery key
        :raises ConfigError: if the folder holds one, or cannot be written
        """
        if (path / "root.sealed").exists():
            raise ConfigError(
                f"{path} already holds an authority", fix="choose another folder", item=str(path)
            )
        authority = Authority.generate(cluster)
        secrets = _BrokerSecrets.generate()
        # The accounts' own keys cannot be replaced, so only the root key gives access to them.
        accounts = BrokerAccounts.mint(
            secrets.operator,
            secrets.account,
            operator_signing=secrets.operator_signing,
            system_key=secrets.system,
        )
        issuer = Issuer.generate(
            authority,
            not_before_ms=now_ms,
            not_after_ms=now_ms + ISSUER_VALIDITY_MS,
            roots=RootChain.begin(authority, recovery_hash) if recovery_hash else b"",
        )
        return cls._create(path, authority, issuer, secrets, accounts, lock, is_open=is_open)

    def rotated(
        self, path: Path, root: Authority, roots: RootChain, lock: RootLock, now_ms: int
    ) -> AuthorityFolder:
        """Create the authority that succeeds this one, with new root keys and new keys for the NATS server.

        The accounts keep their ids, under which the servers store the streams. The first enrol key stays,
        because stored events of other sites need it. Earlier narrow logins stay valid, because a node that is
        offline has no other way to reach the voters.

        :raises ConfigError: if the folder cannot be written
        """
        secrets = _BrokerSecrets.generate()
        signers = (public_key(secrets.operator_signing),)
        accounts = replace(
            self.accounts,
            operator_jwt=mint_operator(secrets.operator, signers, self.accounts.system_pub, is_strict=True),
            rebuild_pub=public_key(secrets.system),
            narrow_pubs=self.accounts.narrow_pubs + public_key(derive(self._operator_key, "narrow")),
        )
        issuer = Issuer.generate(
            root,
            not_before_ms=now_ms,
            not_after_ms=now_ms + ISSUER_VALIDITY_MS,
            enrol_key=self.issuer.enrol_key,
            roots=roots,
        )
        folder = self._create(path, root, issuer, secrets, accounts, lock, is_open=self.is_open)
        folder.load_revoked(self.dump_revoked())
        return folder

    @classmethod
    def _create(
        cls,
        path: Path,
        root: Authority,
        issuer: Issuer,
        secrets: _BrokerSecrets,
        accounts: BrokerAccounts,
        lock: RootLock,
        *,
        is_open: bool,
    ) -> AuthorityFolder:
        with as_config_error("write the authority"):
            (path / "issuer").mkdir(parents=True, exist_ok=True, mode=0o700)
            (path / "invites").mkdir(exist_ok=True, mode=0o700)
        path.chmod(0o700)
        Format.AUTHORITY_FOLDER.mark_folder(path)
        write_private(path / "cluster", root.cluster)
        write_private(path / "access", b"open" if is_open else b"closed")
        write_private(path / BACKUP_KEY, backup_key_record(root))
        issuer.save(path / "issuer")
        save_secret(path / "issuer" / OPERATOR_KEY, secrets.operator_signing)
        write_private(
            path / "issuer" / BROKER_KEYS, _KEYS.encode(BrokerKeys((KeyGeneration.of(secrets.first),)))
        )
        folder = cls(path, issuer, accounts)
        folder._write_accounts()
        # Written last, because its presence marks the folder as complete.
        sealed = seal_secret(
            root.secret() + secrets.operator + secrets.account, passphrase=lock.passphrase, key=lock.key
        )
        write_private(path / "root.sealed", sealed)
        return folder

    @classmethod
    def open(cls, path: Path) -> AuthorityFolder:
        """Open the folder, to issue identities, grants and logins.

        :raises ConfigError: if it does not exist, cannot be read or is damaged
        """
        Format.AUTHORITY_FOLDER.check_folder(path)
        issuer = Issuer.load(path / "issuer")
        try:
            fields = _ACCOUNTS.decode((path / "broker.json").read_bytes())
            keys = {name: bytes.fromhex(fields[name]) for name in _HEX_FIELDS if name in fields}
            accounts = msgspec.convert(fields | keys, BrokerAccounts)
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            raise ConfigError(f"{path / 'broker.json'} cannot be used: {error}", item=str(path)) from None
        folder = cls(path, issuer, accounts)
        folder.broker_keys()
        folder._read_revoked()
        return folder

    def files_for_voter(self, root: Authority, now_ms: int) -> dict[str, bytes]:
        """Generate the issuer of another voter.

        Return the files of its folder, for `install`. They include private keys.
        """
        issuer = self.issuer.sibling(root, not_before_ms=now_ms, not_after_ms=now_ms + ISSUER_VALIDITY_MS)
        own = {f"issuer/{name}": content for name, content in issuer.files().items()}
        return own | {name: (self.path / name).read_bytes() for name in _COPIED}

    @classmethod
    def install(cls, path: Path, files: Mapping[str, bytes]) -> AuthorityFolder:
        """Write a new voter's folder, replacing any existing issuer. The files are on disk on return.

        :raises OSError: if it cannot be written; call this again
        :raises ConfigError: if the files cannot be used
        """
        for folder in (path, path / "issuer", path / "invites"):
            folder.mkdir(exist_ok=True, mode=0o700)
        Format.AUTHORITY_FOLDER.mark_folder(path)
        for name in (*(f"issuer/{own}" for own in _OWN), *_COPIED):
            write_private(path / name, files[name])
        return cls.open(path)

    @staticmethod
    def erase(path: Path) -> None:
        """Overwrite the keys of a former voter, and remove its folder if it exists."""
        for secret in (path / "root.sealed", *path.glob("issuer/*.key")):
            destroy(secret)
        shutil.rmtree(path, ignore_errors=True)

    def first_grace_ms(self) -> int:
        """The grace period with which the mesh was created."""
        path = self.path / "grace"
        return int(path.read_bytes()) if path.exists() else GRACE_MS

    def dump_revoked(self) -> bytes:
        """The revoked logins, for the control log."""
        return _REVOKED.encode(self._revoked)

    def load_revoked(self, raw: bytes) -> None:
        """Replace the revoked logins with those from the control log, and write accounts that reject them."""
        write_private(self.path / "revoked.json", raw)
        self._read_revoked()
        self.revoke_logins(self.revocations_seen, {}, 0)

    def _read_revoked(self) -> None:
        """Read the revocations, which another process may have changed."""
        path = self.path / "revoked.json"
        try:
            with self._revoked_lock:
                self._revoked = _REVOKED.decode(path.read_bytes())
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError) as error:
            raise ConfigError(f"{path} cannot be used: {error}", item=str(path)) from None

    def root(self, lock: RootLock) -> Authority:
        """Decrypt the root key.

        :raises ConfigError: if the lock is the wrong one
        """
        return Authority.from_secret(self.cluster, self._unseal(lock))

    def _unseal(self, lock: RootLock) -> bytes:
        with as_config_error("read the root key"):
            sealed = (self.path / "root.sealed").read_bytes()
        secret = unseal_secret(sealed, passphrase=lock.passphrase, key=lock.key)
        if len(secret) != SECRET_BYTES:
            raise ConfigError("the encrypted root key has an unknown format", item=str(self.path))
        return secret

    def mint_scoped_login(
        self, login_pub: bytes, scope: LoginScope, scope_id: bytes, *, name: str, expires_s: int | None
    ) -> str:
        """Sign a login that outlasts revoked grants and removed voters, but not its node's retirement."""
        return mint_user(
            derive(self._operator_key, scope),
            login_pub,
            name=name,
            permissions=scope_id.hex(),
            expires_s=expires_s,
            account_pub=self.accounts.account_pub,
            issued_s=FOR_GOOD_S,
        )

    def mint_login(
        self, login_pub: bytes, *, name: str, permissions: Permissions, expires_s: int | None
    ) -> str:
        """Sign a login for the broker. The broker rejects it if the node was retired."""
        self._read_revoked()
        # The issue time is after that of the last revocation, so that the new login is accepted.
        until_s = self._revoked.logins.get(login_pub.hex(), 0)
        return mint_user(
            self.broker_keys().current.account,
            login_pub,
            name=name,
            permissions=permissions,
            expires_s=expires_s,
            account_pub=self.accounts.account_pub,
            issued_s=max(int(time.time()), until_s + 1),
        )

    @property
    def revocations_seen(self) -> frozenset[bytes]:
        """The revocations of the policy that were applied here."""
        return frozenset(map(bytes.fromhex, self._revoked.seen))

    @property
    def revokes_logins(self) -> bool:
        """Whether any login or signing key is revoked, in which case a restarted server must be updated."""
        return bool(self._revoked.logins or self._revoked.retired) or self.broker_keys().version > 0

    @property
    def retired(self) -> dict[bytes, int]:
        """The login keys of retired nodes, each with the Unix time in seconds when its last login expires."""
        return {bytes.fromhex(key): ends_s for key, ends_s in self._revoked.retired.items()}

    def revoke_logins(
        self,
        revoked: frozenset[bytes],
        logins: Mapping[bytes, int],
        ended_s: int,
        *,
        retired: Mapping[bytes, int] | None = None,
        spare: frozenset[bytes] = frozenset(),
    ) -> None:
        """Write accounts that reject these logins.

        They are on disk on return; `LoginRevoker` sends them to the servers.

        Times are Unix times in seconds.

        :param revoked: everything that the policy has revoked
        :param logins: login key -> logins issued until this time are rejected
        :param ended_s: revocations of logins that expired before this time are dropped
        :param retired: login key -> when the node's identity and last login expire; all its logins are
            rejected until then, and afterwards while it is among the last `RETIRED_KEPT`
        :param spare: keys whose newest revocation waits for a call without them. Logins that were already
            rejected remain rejected.
        """
        with self._revoked_lock:
            gone = self._revoked.retired | {key.hex(): ends_s for key, ends_s in (retired or {}).items()}
            last_gone = set(sorted(gone, key=gone.__getitem__)[-RETIRED_KEPT:])
            until = dict(self._revoked.logins)
            self._spared = {key: self._spared.get(key, until.get(key.hex(), 0)) for key in sorted(spare)}
            for key, until_s in logins.items():
                # Logins that were signed since the last revocation are dated at least a second after it.
                until[key.hex()] = max(until_s, until.get(key.hex(), 0) + 1)
            self._revoked = _Revoked(
                sorted(login.hex() for login in revoked),
                {key: until_s for key, until_s in until.items() if until_s > ended_s - 2 * LOGIN_S_MAX},
                {key: ends_s for key, ends_s in gone.items() if ends_s >= ended_s or key in last_gone},
            )
            write_private(self.path / "revoked.json", _REVOKED.encode(self._revoked))
        self._write_accounts()

    def _write_accounts(self) -> None:
        with self._revoked_lock:
            trusted = self.broker_keys().trusted
            recorded = {bytes.fromhex(key): until_s for key, until_s in self._revoked.logins.items()}
            named = recorded | self._spared | dict.fromkeys(self.retired, FOR_GOOD_S)
            templates = scope_templates(Subjects(self.cluster))
            earlier = self.accounts.narrow_pubs
            account_jwt = mint_account(
                self._operator_key,
                self.accounts.account_pub,
                tuple(public_key(keys.account) for keys in trusted),
                {key: until_s for key, until_s in named.items() if until_s},
                scopes={
                    public_key(derive(self._operator_key, scope)): template
                    for scope, template in templates.items()
                }
                | {earlier[at : at + 32]: templates["narrow"] for at in range(0, len(earlier), 32)},
            )
            signing = tuple(public_key(keys.system) for keys in trusted)
            signing += (self.accounts.rebuild_pub,) if self.accounts.rebuild_pub else ()
            system_jwt = mint_account(self._operator_key, self.accounts.system_pub, signing, name=SYSTEM)
            self.accounts = replace(self.accounts, account_jwt=account_jwt, system_jwt=system_jwt)
            _write_broker(self.path, self.accounts)

    def broker_keys(self) -> BrokerKeys:
        """Read the signing keys for the NATS server, which another process may have replaced.

        :raises ConfigError: if their file is missing or damaged
        """
        path = self.path / "issuer" / BROKER_KEYS
        try:
            return _KEYS.decode(path.read_bytes())
        except (OSError, msgspec.MsgspecError) as error:
            raise ConfigError(f"{path} cannot be used: {error}", item=str(path)) from None

    def use_broker_keys(self, keys: BrokerKeys) -> None:
        """Save signing keys unless the folder has newer ones, and write the accounts that trust them."""
        if keys.version > self.broker_keys().version:
            write_private(self.path / "issuer" / BROKER_KEYS, _KEYS.encode(keys))
        self._read_revoked()
        self._write_accounts()

    def has_signer_of(self, jwt: str) -> bool:
        """Return whether this folder has the key that signed a login. That of a removed voter may not."""
        signers = (key_text("account", public_key(keys.account)) for keys in self.broker_keys().generations)
        return jwt_issuer(jwt) in signers

    def system_login(self, inbox: str, subject: str = "", generation: KeyGeneration | None = None) -> Login:
        """Return a one-minute login that may update the accounts on a server, or send to `subject`."""
        signer = (generation or self.broker_keys().current).system
        return _login(self._system_user(signer, inbox, subject, SYSTEM_LOGIN_S))

    def store_login(self, inbox: str) -> Login:
        """Return a login that may copy and replace the stream of the mesh."""
        key = os.urandom(32)
        subjects = ("$JS.API.STREAM.>", "$JS.SNAPSHOT.>", "$JS.API.CONSUMER.CREATE.>")
        permissions = Permissions(subjects, (f"{inbox}.>",))
        expires_s = int(time.time()) + STORE_LOGIN_S
        jwt = self.mint_login(public_key(key), name="store", permissions=permissions, expires_s=expires_s)
        return _login(key + jwt.encode())

    def _system_user(self, signer: bytes, inbox: str, subject: str, valid_s: int) -> bytes:
        """Return a new private key, followed by its JWT."""
        key = os.urandom(32)
        accounts = self.accounts
        updates = tuple(map(account_update_subject, (accounts.account_pub, accounts.system_pub)))
        jwt = mint_user(
            signer,
            public_key(key),
            name="issuer",
            permissions=Permissions((subject,) if subject else updates, (f"{inbox}.>",)),
            expires_s=int(time.time()) + valid_s,
            account_pub=None if public_key(signer) == accounts.system_pub else accounts.system_pub,
        )
        return key + jwt.encode()

    def save_recovery_login(self, lock: RootLock) -> None:
        """Save a system login that a server accepts even if its keys are newer than this folder."""
        signer = derive(self._unseal(lock)[-32:], "system account")
        write_private(
            self.path / "issuer" / RECOVERY_LOGIN, self._system_user(signer, "_MF", "", RECOVERY_LOGIN_S)
        )

    def recovery_login(self) -> Login | None:
        """Return the login of `save_recovery_login`, unless it was erased."""
        path = self.path / "issuer" / RECOVERY_LOGIN
        return _login(path.read_bytes()) if path.exists() else None

    def erase_recovery_login(self) -> None:
        """Erase the login of `save_recovery_login`, if it exists."""
        destroy(self.path / "issuer" / RECOVERY_LOGIN)

    def __repr__(self) -> str:
        return f"AuthorityFolder({self.path}, REDACTED)"


def _login(user: bytes) -> Login:
    return Login(jwt=user[32:].decode, sign=Ed25519PrivateKey.from_private_bytes(user[:32]).sign)


def _write_broker(path: Path, accounts: BrokerAccounts) -> None:
    keys = {name: getattr(accounts, name).hex() for name in _HEX_FIELDS}
    write_private(path / "broker.json", _ACCOUNTS.encode(asdict(accounts) | keys))
