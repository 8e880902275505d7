"""Keeps the secrets and certificates of a machine's connections from a gateway file of the rules.

Otherwise a wide allow list would let its actors read a token, or replace a certificate authority.
"""

import dataclasses
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final, cast

from meshfold_actors.effects import Effects
from meshfold_core.errors import EffectDenied
from meshfold_mesh.member.config.connections import Connection

__all__ = ("GuardedEffects",)

#: the host of each URL in a text
_HOST: Final = re.compile(r"://(?:[^/@'\"]*@)?(\[[^\]]*\]|[^/:?'\"]+)")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class GuardedEffects(Effects):
    """An allow list, without the files and the environment variables that connections use."""

    guarded_files: tuple[Path, ...]
    guarded_variables: tuple[str, ...]
    #: hosts that are in `connect` because the connectors of 0.4 needed that
    guarded_hosts: tuple[str, ...]

    def __post_init__(self) -> None:
        """Skip resolving the allowed folders again, so that a new symbolic link cannot widen access."""

    @staticmethod
    def of(
        effects: Effects, connections: Iterable[Connection], converted: Iterable[Connection]
    ) -> GuardedEffects:
        """Return the effects without the secrets of `connections`, and without the hosts of `converted`."""
        hosts = (host for own in converted for host in _HOST.findall(str(own.settings)))
        references = [
            (connection.folder, key, name)
            for connection in connections
            for table in connection.settings.values()
            if isinstance(table, Mapping)
            for key, name in cast("Mapping[str, object]", table).items()
            if isinstance(name, str) and name.isprintable()
        ]
        allowed: dict[str, Any] = {
            own.name: getattr(effects, own.name) for own in dataclasses.fields(Effects)
        }
        return GuardedEffects(
            **allowed,
            guarded_files=tuple(
                folder / name for folder, key, name in references if key in ("$file", "ca", "cert", "key")
            ),
            guarded_variables=tuple(name for _, key, name in references if key == "$env"),
            guarded_hosts=tuple(host.strip("[]").lower() for host in hosts),
        )

    def secret_paths(self) -> list[str]:
        """Return the paths of `secrets` and the guarded files, none of which can be used as a file."""
        return [*Effects.secret_paths(self), *map(os.path.realpath, self.guarded_files)]

    def check_secret(self, path: str | os.PathLike[str], server: str) -> Path:
        """See `Effects.check_secret`."""
        real = Effects.check_secret(self, path, server)
        if str(real) in map(os.path.realpath, self.guarded_files):
            raise _denied(str(real))
        return real

    def check_connect(self, address: str) -> tuple[str, int]:
        """See `Effects.check_connect`."""
        host, port = Effects.check_connect(self, address)
        if host in self.guarded_hosts:
            raise EffectDenied(
                f"{host} belongs to a connection that was converted from 0.4, so an actor cannot use it yet",
                fix="move the converted connections into the settings, as `meshfold status` describes",
                effect="connect",
                target=address,
            )
        return host, port

    def reveal(self, secret: Mapping[Any, str], server: str) -> str:
        """See `Effects.reveal`."""
        if secret.get("$env") in self.guarded_variables:
            raise _denied(f"${secret['$env']}")
        return Effects.reveal(self, secret, server)


def _denied(secret: str) -> EffectDenied:
    return EffectDenied(
        f"{secret} belongs to a connection, so an actor cannot use it",
        fix="give the actor a secret of its own",
        effect="secrets",
        target=secret,
    )
