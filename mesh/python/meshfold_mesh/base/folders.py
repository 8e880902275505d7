"""Validates the path and ownership of state directories, and locks them for one process."""

import contextlib
import fcntl
import os
import pwd
import stat
import tempfile
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import IO, ClassVar, Final, Self
from weakref import WeakSet

from meshfold_core.errors import ConfigError
from meshfold_core.formats import VERSION_FILE
from meshfold_mesh.base.files import resolves_outside
from meshfold_mesh.base.forks import register_after_fork
from meshfold_mesh.base.state_version import check_state_version

__all__ = ("FolderLock", "check_links", "is_trusted", "lock_folder", "state_folder", "user_folder")

#: A folder with one of these files is a state directory.
STATE_FILES: Final = frozenset(
    {
        "lock",
        "context.json",
        "authority",
        "member.json",
        "join.body",
        "identity",
        "root.key",
        "nats-ca.crt",
        VERSION_FILE,
    }
)
#: Entries that exist in an empty file system.
IGNORED: Final = frozenset({"lost+found"})
#: The folder in which a service keeps its links to context files. Nothing is written through them.
CONTEXTS: Final = "contexts"


def state_folder(path: Path) -> Path:
    """Return the absolute path of a state directory, which must be new, be empty, or already contain state.

    The folder and its entries must belong to this user or to root. World write permission is removed.

    :raises ConfigError: if the folder contains other files, cannot be read, belongs to another user, or
        contains a symbolic link that points outside it, or if the path has an unexpanded `~` or `$`
    :raises UnsupportedFormat: if a newer version has written the folder
    """
    text = str(path)
    if text.startswith("~") or "$" in text or "\0" in text:
        raise ConfigError(
            f"--state-dir {text!r} is not a valid folder name, because Meshfold does not expand ~ or $",
            fix="pass the full path",
            item="--state-dir",
        )
    absolute = Path(os.path.abspath(path))
    check_state_version(absolute)
    try:
        entries = [entry for entry in os.scandir(absolute) if entry.name not in IGNORED]
        _check_owners(absolute, entries)
    except FileNotFoundError:
        return absolute
    except OSError as error:
        raise ConfigError(
            f"cannot use the state directory {path}: {error.strerror}",
            fix="choose a folder that is writable, or omit --state-dir",
            item="--state-dir",
        ) from error
    names = {entry.name for entry in entries}
    if names and not names & STATE_FILES:
        raise ConfigError(
            f"{path} holds files that are not Meshfold's, such as {min(names)}",
            fix="choose a folder that is empty or new",
            item="--state-dir",
        )
    check_links(absolute)
    return absolute


def check_links(folder: Path) -> None:
    """Check that no symbolic link points outside a state directory.

    Meshfold chooses the file names in the folder, and would write through such a link.

    :raises ConfigError: if there is such a link, or a subfolder that this user owns cannot be listed
    """
    waiting = [folder]
    while waiting:
        for entry in _entries(waiting.pop()):
            path = Path(entry.path)
            if entry.is_dir(follow_symlinks=False):
                waiting.append(path)
            elif entry.is_symlink() and path.parent != folder / CONTEXTS and resolves_outside(path, folder):
                raise ConfigError(
                    f"{path} is a symbolic link that leads out of the state directory",
                    fix="remove it. To use another disk, mount it there, or move the whole folder",
                    item=str(path),
                )


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    """Return the entries of a folder.

    The result is empty if the folder is gone, or if another user denies access, as root does for
    `lost+found`.
    """
    try:
        return list(os.scandir(folder))
    except OSError as error:
        with contextlib.suppress(OSError):
            if isinstance(error, PermissionError) and folder.stat().st_uid == os.geteuid():
                raise ConfigError(
                    f"cannot use the state directory {folder}: {error.strerror}",
                    fix=f"chmod u+rwx {folder}",
                    item=str(folder),
                ) from error
        return []


def user_folder(variable: str, below_home: str, environ: Mapping[str, str] | None = None) -> Path | None:
    """Return a per-user folder from the XDG variable, or else below the home directory.

    Return None if the user has no home directory.
    """
    chosen = (os.environ if environ is None else environ).get(variable)
    if chosen:
        return Path(chosen)
    try:
        return Path.home() / below_home
    except RuntimeError:
        return None


def is_trusted(status: os.stat_result) -> bool:
    """Whether a file or folder belongs to this user or to root."""
    return status.st_uid in (os.geteuid(), 0)


def _check_owners(folder: Path, entries: list[os.DirEntry[str]]) -> None:
    """Check that the folder and its entries belong to this user or root, and remove world write permission.

    :raises ConfigError: if another user owns one of them
    """
    here = folder.stat()
    for path, status in (
        (folder, here),
        *((Path(entry.path), entry.stat(follow_symlinks=False)) for entry in entries),
    ):
        if not is_trusted(status) and not _owns_all(folder, status.st_uid):
            raise ConfigError(
                f"{path} belongs to {_name_of(status.st_uid)}, who could change whom this mesh trusts",
                fix="choose a folder of your own, or make this one yours with chown",
                item="--state-dir",
            )
    if here.st_uid == os.geteuid() and here.st_mode & stat.S_IWOTH:
        folder.chmod(stat.S_IMODE(here.st_mode) & ~stat.S_IWOTH)


def _owns_all(folder: Path, uid: int) -> bool:
    """Return whether the file system assigns all new files to that user, as some network mounts do."""
    with tempfile.TemporaryFile(dir=folder) as probe:
        return os.fstat(probe.fileno()).st_uid == uid


def _name_of(uid: int) -> str:
    try:
        return f"the user {pwd.getpwuid(uid).pw_name}"
    except KeyError:
        return f"the user with the id {uid}"


class FolderLock:
    """A lock on a folder. The system releases it when the process ends."""

    #: those that this process has acquired, because the system does not say who holds a lock
    _acquired: ClassVar[WeakSet[FolderLock]] = WeakSet()

    def __init__(
        self,
        folder: Path,
        what: str,
        *,
        name: str = "lock",
        fix: str = "stop that process, or choose another folder with --state-dir",
    ) -> None:
        """Create the lock without acquiring it.

        :param what: describes another holder in the error message
        :param name: the name of the lock file
        :param fix: the advice to show if another process holds the lock
        """
        self._folder = folder
        self._what = what
        self._name = name
        self._fix = fix
        self._file: IO[bytes] | None = None

    def acquire(self) -> Self:
        """Acquire the lock. The folder is created if needed. Idempotent.

        :raises ConfigError: if the folder cannot be used, or another process holds it
        """
        if self._file is not None:
            return self
        check_links(self._folder)
        try:
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            file = (self._folder / self._name).open("ab")
        except OSError as error:
            raise ConfigError(
                f"cannot use the state directory {self._folder}: {error.strerror}",
                fix="choose a folder that is writable, or omit --state-dir",
                item=str(self._folder),
            ) from error
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            file.close()
            raise ConfigError(
                f"the state directory {self._folder} is in use by another {self._what}",
                fix=self._fix,
                item=str(self._folder),
                in_use=True,
            ) from None
        self._file = file
        self._acquired.add(self)
        register_after_fork(self)
        return self

    def is_held_by_this_process(self) -> bool:
        """Return whether this process holds the lock, through any object."""
        path = (self._folder / self._name).resolve()
        held = (lock for lock in list(self._acquired) if lock._file is not None and not lock._file.closed)
        return any((lock._folder / lock._name).resolve() == path for lock in held)

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._file is not None and not self._file.closed:
            # Closing is not enough: a child that was just forked may still have the file open.
            fcntl.flock(self._file, fcntl.LOCK_UN)
            self._file.close()
        self._file = None

    def after_fork_in_child(self) -> None:
        """Close the child's copy, so that the lock is free when the parent ends."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def __enter__(self) -> Self:
        return self.acquire()

    def __exit__(self, *exc_info: object) -> None:
        self.release()


@contextlib.contextmanager
def lock_folder(folder: Path) -> Generator[None]:
    """Hold an exclusive lock on a folder for the duration of the block, waiting for other processes and
    threads.

    The folder is created if it is missing.

    :raises OSError: if the folder cannot be opened
    """
    folder.mkdir(exist_ok=True, mode=0o700)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
