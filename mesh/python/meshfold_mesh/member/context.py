"""Context files, with which commands on this machine find a running mesh.

A node writes a context file (mode 0600) to its state directory, and links to it from the contexts folder.
Commands use the newest one whose process is still running. The file names the folder of the mesh's authority;
anyone who can read that folder is an operator.
"""

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import ConfigError, StoreDamaged, UnsupportedFormat
from meshfold_core.files import replace_file
from meshfold_core.formats import Format
from meshfold_core.logs import get_logger
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.files import read_named
from meshfold_mesh.base.folders import is_trusted, user_folder
from meshfold_mesh.base.shutdown import SHUTDOWN_TIMEOUT_S
from meshfold_mesh.base.state_version import check_state_version, upgrade_state_version
from meshfold_mesh.transport import Login, TlsFiles

__all__ = ("Context", "contexts_dir")

FILE_BYTES_MAX = 1024 * 1024

_log = get_logger("meshfold.mesh")


def contexts_dir() -> Path | None:
    """Return the folder of links to context files:
    `$MESHFOLD_CONTEXTS`, or one in the user's state directory.

    Return None for a user without a home directory, whose commands then need `--context`.
    """
    chosen = os.environ.get("MESHFOLD_CONTEXTS")
    if chosen:
        return Path(chosen)
    state = user_folder("XDG_STATE_HOME", ".local/state")
    return None if state is None else state / "meshfold" / "contexts"


class _File(msgspec.Struct):
    """The content of the file.

    It has no absolute paths, so that its folder can be moved or mounted elsewhere.
    """

    mesh: str
    cluster: str
    url: str
    #: relative to the folder of this file; empty if the authority is on another machine
    authority_dir: str
    voters: list[str]
    pid: int
    created_ns: int
    site: str = "local"
    #: name of the joined node whose folder this is; empty if the authority is here
    member: str = ""
    #: whether the server belongs to the process of this file, so that NATS_* variables do not apply
    embedded: bool = False


_CONTEXT: Final = Codec("node.context", _File, "json")


@dataclass(frozen=True, slots=True)
class Context:
    """The location of a mesh, and the identity records of its voters.

    With an `authority_dir`, a process can enrol under any name. With a `member`, `state_dir` is the folder of
    that joined node. A joined voter has both. `voters` lists the voters at the time of founding or joining; a
    node's voter list has the current ones.
    """

    mesh: str
    cluster: bytes
    url: str
    state_dir: Path
    authority_dir: Path | None
    voters: tuple[bytes, ...]
    pid: int
    created_ns: int = 0
    site: str = "local"
    member: str = ""
    embedded: bool = False
    #: a login for servers that do not use this mesh's JWTs, and the TLS files; neither is saved in the file
    login: Login | None = None
    tls: TlsFiles | None = None
    #: the app that runs on the node and its version, for `meshfold status`; neither is in the file
    app: str = ""
    app_version: str = ""
    #: whether `state_dir` is lost when the node is replaced; it is not in the file
    temporary_state: bool = False
    #: how long application code may continue when the node stops; it is not in the file
    shutdown_timeout_s: float = SHUTDOWN_TIMEOUT_S
    #: whether its only node runs without a server and voters; such a context has no file
    standalone: bool = False

    @property
    def path(self) -> Path:
        """The context file itself."""
        return self.state_dir / "context.json"

    @property
    def _link(self) -> Path | None:
        contexts = contexts_dir()
        return None if contexts is None else contexts / f"{self.mesh}-{self.pid}.json"

    def save(self, *, link: bool = True) -> Path:
        """Write the file and its link. Both are replaced atomically, and the file is synced to disk.

        :raises ConfigError: if the folder cannot be written
        """
        record = {name: getattr(self, name) for name in _File.__struct_fields__}
        record["cluster"] = self.cluster.hex()
        record["authority_dir"] = (
            os.path.relpath(self.authority_dir, self.state_dir) if self.authority_dir else ""
        )
        record["voters"] = [voter.hex() for voter in self.voters]
        try:
            upgrade_state_version(self.state_dir)
            Format.STATE_FOLDER.mark_folder(self.state_dir)
            replace_file(self.path, _CONTEXT.encode(_File(**record)), 0o600, is_shared=True)
        except OSError as error:
            raise ConfigError(
                f"cannot write the context file {self.path}: {error.strerror}",
                fix="choose another folder with --state-dir",
                item=str(self.path),
            ) from error
        if link:
            self._save_link()
        return self.path

    def _save_link(self) -> None:
        link = self._link
        why = "this user has no home directory"
        try:
            if link is not None:
                link.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
                link.unlink(missing_ok=True)
                link.symlink_to(self.path)
                return
        except OSError as error:
            why = f"cannot write {link}: {error.strerror}"
        # The mesh still runs; other commands just need an explicit context to find it.
        _log.warning("%s: other commands need --context %s", why, self.path)

    def remove(self) -> None:
        """Delete the file and its link. Idempotent."""
        self.unlink()
        self.path.unlink(missing_ok=True)

    def unlink(self) -> None:
        """Delete the link, because this process no longer runs the mesh. The file remains. Idempotent."""
        link = self._link
        if link is not None:
            with contextlib.suppress(OSError):
                link.unlink()

    @classmethod
    def load(cls, which: str | Path | None = None) -> Context:
        """Read a context.

        :param which: a path or the name of a mesh; None selects the one that runs on this machine
        :raises ConfigError: if there is none, several meshes match, or the file cannot be used
        :raises UnsupportedFormat: if a newer version has written its folder
        """
        if which is not None and ("/" in str(which) or Path(which).suffix == ".json"):
            return cls._read(Path(which))
        running = cls.running()
        if which is not None:
            running = [context for context in running if context.mesh == str(which)]
        if not running:
            what = (
                f"no running mesh named {which!r}" if which is not None else "no running mesh on this machine"
            )
            raise ConfigError(
                what,
                fix="start one with `meshfold up`, or name a context file with --context",
                item="context",
            )
        # If several nodes of one mesh run here, prefer the one with the issuer, and then the newest.
        meshes = {
            context.cluster: context
            for context in sorted(
                running, key=lambda candidate: (candidate.authority_dir is not None, candidate.created_ns)
            )
        }
        if len(meshes) > 1:
            listed = "; ".join(f"{context.mesh} at {context.path}" for context in meshes.values())
            raise ConfigError(
                f"{len(meshes)} meshes run on this machine: {listed}",
                fix="name the context file of one with --context, context= or MESHFOLD_CONTEXT",
                item="context",
            )
        return next(iter(meshes.values()))

    @classmethod
    def running(cls) -> list[Context]:
        """Return this user's contexts whose processes are running, newest first. Stale links are deleted."""
        alive: list[Context] = []
        contexts = contexts_dir()
        for link in contexts.glob("*.json") if contexts is not None else ():
            try:
                if not is_trusted(link.lstat()):
                    # Whoever writes a context decides which voters the commands trust.
                    _log.warning("%s belongs to another user and is not used", link)
                    continue
                context = cls._read(link)
                os.kill(context.pid, 0)
            except ConfigError, FileNotFoundError, ProcessLookupError:
                with contextlib.suppress(OSError):
                    link.unlink()
            except (UnsupportedFormat, StoreDamaged) as error:
                _log.warning("%s is not used: %s", link, error)
            except PermissionError:
                continue
            else:
                alive.append(context)
        return sorted(alive, key=lambda context: context.created_ns, reverse=True)

    @classmethod
    def _read(cls, path: Path) -> Context:
        try:
            check_state_version(Path(os.path.realpath(path)).parent)
            record = _CONTEXT.decode(read_named(path, FILE_BYTES_MAX, str(path)))
            folder = path.resolve().parent
            if record.member:
                # A joined node has an authority while it is a voter.
                record.authority_dir = "authority" if (folder / "authority" / "root.sealed").exists() else ""
            fields = msgspec.structs.asdict(record)
            fields["cluster"] = bytes.fromhex(record.cluster)
            fields["authority_dir"] = folder / record.authority_dir if record.authority_dir else None
            fields["voters"] = tuple(map(bytes.fromhex, record.voters))
            return cls(state_dir=folder, **fields)
        except (msgspec.MsgspecError, ValueError) as error:
            raise ConfigError(f"{path} is not a context file: {error}", item=str(path)) from error
