"""Installs systemd units on a host, with their users, directories and files.

All functions require root and are idempotent. Each unit runs as its own user, and only that user can access
its directory. A file that a unit only reads is owned by root and by the group of the unit's user.
"""

import os
import pwd
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import write_private
from meshfold_ops.deploy.systemd import MAIN_UNIT, folder_of, home_of

__all__ = ("ensure_user", "invite_at_voter", "share_file", "start_units", "transfer_ownership")

COMMAND_S: Final = 180.0


def ensure_user(name: str) -> pwd.struct_passwd:
    """Return a user, and create it if needed as a system user with its own group and no login shell.

    :raises ConfigError: if it cannot be created
    :raises OSError: if its home folder cannot be created
    """
    home = home_of(name)
    if not any(account.pw_name == name for account in pwd.getpwall()):
        _run("useradd", "--system", "--user-group", f"--home-dir={home}", "--shell=/usr/sbin/nologin", name)
    account = pwd.getpwnam(name)
    if Path(account.pw_dir) == home:
        home.mkdir(mode=0o700, exist_ok=True)
        os.chown(home, account.pw_uid, account.pw_gid)
        home.chmod(0o700)
    return account


def transfer_ownership(folder: Path, account: pwd.struct_passwd) -> None:
    """Make a user the owner of a state directory, and deny access to all others. Create it if needed.

    :raises ConfigError: if it belongs to somebody else than this user or root, or is a symbolic link
    :raises OSError: if it cannot be changed
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    owner = folder.lstat().st_uid
    if folder.is_symlink() or owner not in (0, account.pw_uid):
        raise ConfigError(
            f"{folder} is a symbolic link, or belongs to a user other than {account.pw_name}",
            fix=f"pass the real directory, and change its owner: chown -R {account.pw_name}: FOLDER",
            item="--state-dir",
        )
    folder.chmod(0o700)
    if owner == account.pw_uid:
        return
    # Change the directory itself last, so that the user cannot swap files in it during the walk.
    for _, folders, files, parent in os.fwalk(folder, topdown=False):
        for name in (*folders, *files):
            os.chown(name, account.pw_uid, account.pw_gid, dir_fd=parent, follow_symlinks=False)
    os.chown(folder, account.pw_uid, account.pw_gid, follow_symlinks=False)


def share_file(path: Path, content: bytes, reader: pwd.struct_passwd) -> None:
    """Write a file that only root can change, and that only the group of one user can read.

    :raises OSError: if it cannot be written
    """
    path.parent.mkdir(exist_ok=True)
    path.parent.chmod(0o755)
    write_private(path, content)
    os.chown(path, 0, reader.pw_gid)
    path.chmod(0o640)


def invite_at_voter(name: str) -> bytes:
    """Return a join token from the voter on this host.

    The command runs as the voter's user, so that the files it writes do not become owned by root.

    :raises ConfigError: if this host has no voter, or the token cannot be created
    """
    folder = folder_of(MAIN_UNIT)
    if not (folder / "authority").is_dir():
        raise ConfigError(
            f"there is no voter in {folder}",
            fix="run `meshfold node invite` at a voter, and pass the token with --token-file",
            item="--invite",
        )
    command = (
        sys.executable,
        "-P",
        "-m",
        "meshfold",
        "node",
        "invite",
        name,
        f"--context={folder}/context.json",
    )
    return _run(*command, account=pwd.getpwuid(folder.stat().st_uid))


def start_units(names: Sequence[str]) -> None:
    """Start units now and at every boot. Units that are already running are not restarted.

    :raises ConfigError: if `systemctl` fails
    """
    _run("systemctl", "daemon-reload")
    _run("systemctl", "enable", "--now", *names)


def _run(*command: str, account: pwd.struct_passwd | None = None) -> bytes:
    """Run a program, as root or as another user, and return its output."""
    try:
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=COMMAND_S,
            check=False,
            cwd="/",
            env=os.environ | ({"HOME": account.pw_dir} if account else {}),
            user=account.pw_uid if account else None,
            group=account.pw_gid if account else None,
            extra_groups=[] if account else None,
            start_new_session=True,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"cannot run {command[0]}: {error}", item=command[0]) from None
    if done.returncode:
        why = done.stderr.decode(errors="replace").strip()
        raise ConfigError(f"`{' '.join(command)}` failed: {why}", item=command[0])
    return done.stdout
