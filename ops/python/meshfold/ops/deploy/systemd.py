"""The texts of the systemd units of a host, and the configuration of a cluster of NATS servers."""

from __future__ import annotations

import json
import re
import secrets
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from meshfold.core.errors import ConfigError
from meshfold.mesh.member.enrolment.init_mesh import NATS_PORT
from meshfold.mesh.transport.broker import BrokerAccounts, find_server
from meshfold.mesh.transport.broker.server import CONTROL_LINE_BYTES, PAYLOAD_BYTES
from meshfold.mesh.transport.server_order import is_own_address

__all__ = ("CLUSTER_OPTIONS", "cluster_config", "nats_unit", "node_unit", "server_name")

CLUSTER_PORT: Final = 6222
#: With these pings, a server notices within seconds that another has lost power. The default takes over a minute.
CLUSTER_OPTIONS: Final = '  name: meshfold\n  no_advertise: true\n  ping_interval: "2s"\n  ping_max: 3\n'
#: Begins the line of a configuration that lists the addresses of its servers.
_SERVERS: Final = "# Each server is named after its address: "
_UNIT: Final = """\
[Unit]
Description={description}
Wants=network-online.target
After=network-online.target time-sync.target {after}
StartLimitIntervalSec=0

[Service]
User={user}
ExecStart={command}
Restart=always
RestartSec=2
TimeoutStopSec=60
UMask=0077
NoNewPrivileges=true
PrivateTmp=true
ProtectSystem=strict
ProtectHome=read-only
{more}

[Install]
WantedBy=multi-user.target
"""


def _quoted(word: object) -> str:
    """Quote one word of a unit file, see systemd.syntax(7)."""
    return json.dumps(str(word), ensure_ascii=False).replace("%", "%%")


def _command(*words: object) -> str:
    return " ".join(map(_quoted, words)).replace("$", "$$")


def node_unit(folder: Path, user: str, options: Sequence[str]) -> str:
    """Return the unit that runs the node of an absolute state folder, with further options of `meshfold node run`."""
    more = (
        # An app that is not installed is found in the user's home folder.
        "WorkingDirectory=-~",
        f"ReadWritePaths={_quoted(folder)}",
        f"Environment={_quoted(f'MESHFOLD_CONTEXTS={folder}/contexts')} PYTHONUNBUFFERED=1",
        "EnvironmentFile=-/etc/default/%N",
    )
    return _UNIT.format(
        description="Meshfold node",
        # Units stop in the reverse order, so the node can still send its last events.
        after="meshfold-nats.service",
        user=user,
        command=_command(sys.executable, "-P", "-m", "meshfold", "node", "run", "--dir", folder, *options),
        more="\n".join(more),
    )


def server_name(config: Path, unit: Path) -> str:
    """Return the name for the NATS server of this host: its address, or the host name if the configuration lists none.

    JetStream assigns replicas to names. So a host with the address of a lost one gets its replicas, and an installed `unit` keeps its name.

    :raises ConfigError: unless this host has exactly one of the addresses
    :raises OSError: if a file cannot be read
    """
    if unit.exists() and (installed := re.search(r" --name (\S+)", unit.read_text(errors="replace"))):
        return installed[1]
    listed = re.search(f"{_SERVERS}(.*)", config.read_text(errors="replace"))
    if listed is None:
        return "%H"
    own = [host for host in listed[1].split() if is_own_address(host, resolve=True)]
    if len(own) != 1:
        raise ConfigError(
            f"this host has {len(own)} of the addresses in {config.name} ({listed[1]})",
            fix="give it one of them, or say with --nats-name which one leads to it",
            item="--nats-config",
        )
    return own[0]


def nats_unit(config: Path, user: str, name: str) -> str:
    """Return the unit of a NATS server. It lets clients move to another server before it stops.

    :raises ConfigError: if nats-server is not installed
    """
    return _UNIT.format(
        description="NATS server of a Meshfold mesh",
        after="",
        user=user,
        command=_command(find_server(), "--config", config) + f" --name {name} --store_dir %S/meshfold-nats",
        more="StateDirectory=meshfold-nats\nKillSignal=SIGUSR2\nLimitNOFILE=65536",
    )


def cluster_config(accounts: BrokerAccounts, urls: str) -> str:
    """Return one configuration for all servers of `urls`. It contains a new password with which they log in to each other.

    :raises ConfigError: if the URLs have different ports
    """
    servers = [urlsplit(url) for url in urls.split(",")]
    port, *others = {server.port or NATS_PORT for server in servers}
    if others:
        raise ConfigError(
            f"the servers {urls} have different ports", fix="use one port on all hosts", item="--nats"
        )
    text = (
        f"port: {port}\nmax_control_line: {CONTROL_LINE_BYTES}\nmax_payload: {PAYLOAD_BYTES}\n"
        'lame_duck_duration: "30s"\njetstream { sync_interval: "1s" }\n'
    )
    if len(servers) > 1:
        password = secrets.token_hex(24)
        hosts = (server.netloc.removesuffix(f":{port}") for server in servers)
        routes = json.dumps([f"nats://route:{password}@{host}:{CLUSTER_PORT}" for host in hosts])
        text += (
            f"{_SERVERS}{' '.join(str(server.hostname) for server in servers)}\n"
            f"cluster {{\n{CLUSTER_OPTIONS}  port: {CLUSTER_PORT}\n"
            f'  authorization {{ user: route, password: "{password}" }}\n  routes: {routes}\n}}\n'
        )
    return text + accounts.config()
