"""Generates the systemd units of a host, and the configuration of a NATS cluster.

Each unit has its own system user, so that neither the server nor an app can read the voter's keys. With
`DynamicUser=`, an operator could not run commands as the voter. With one user and `InaccessiblePaths=`,
processes could reach each other's files through `/proc`.
"""

import json
import re
import secrets
import socket
import sys
from collections.abc import Sequence
from itertools import count, pairwise
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import write_private
from meshfold_mesh.member.config.settings import GATEWAY_SUFFIXES, load_allow_settings, load_settings
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.init_mesh import NATS_PORT, NewMesh
from meshfold_mesh.transport.broker import BrokerAccounts, find_server
from meshfold_mesh.transport.broker.server import LIMITS_CONFIG, SYNC_ALWAYS, sync_setting
from meshfold_mesh.transport.server_order import is_own_address

__all__ = (
    "CLUSTER_OPTIONS",
    "MAIN_UNIT",
    "NATS_UNIT",
    "UNITS",
    "Unit",
    "check_store_is_kept",
    "cluster_config",
    "folder_of",
    "health_address",
    "home_of",
    "nats_unit",
    "node_unit",
    "server_name",
    "units_of_user",
    "user_of",
    "write_cluster_config",
)

#: The units of a host's voter and of its NATS server. Their users have the same names.
MAIN_UNIT: Final = "meshfold"
NATS_UNIT: Final = "meshfold-nats"
#: The folders of the units, and of the files that they read.
UNITS: Final = Path("/etc/systemd/system")
FILES: Final = Path("/etc/meshfold")
_OF_NODE: Final = "Meshfold node"
#: The first port for the health pages and metrics of a node. It is the default of OpenTelemetry's exporter.
HEALTH_PORT: Final = 9464
_HEALTH: Final = "MESHFOLD_HEALTH_LISTEN"
CLUSTER_CONF: Final = "nats-cluster.conf"
CLUSTER_PORT: Final = 6222
#: With these pings, a server notices within seconds that another has lost power.
#: The default takes over a minute.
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
ProtectProc=invisible
{more}

[Install]
WantedBy=multi-user.target
"""


class Unit(NamedTuple):
    """A systemd unit."""

    name: str
    user: str
    text: str
    #: secrets that it reads, by their paths
    files: dict[Path, bytes]

    @property
    def file_name(self) -> str:
        """The name of its file."""
        return f"{self.name}.service"

    def __repr__(self) -> str:
        return f"Unit({self.name}, REDACTED)"


def _quoted(word: object) -> str:
    """Quote one word of a unit file, see systemd.syntax(7)."""
    return json.dumps(str(word), ensure_ascii=False).replace("%", "%%")


def _command(*words: object) -> str:
    return " ".join(map(_quoted, words)).replace("$", "$$")


def user_of(unit: str) -> str:
    """Return the user of a unit. The prefix keeps it apart from the users of other programs."""
    return unit if f"{unit}-".startswith(f"{MAIN_UNIT}-") else f"{MAIN_UNIT}-{unit}"


def home_of(user: str) -> Path:
    """Return the home folder of a unit's user."""
    return Path("/var/lib", user)


def folder_of(user: str) -> Path:
    """Return the state directory of the node that a user runs."""
    return home_of(user) / "node"


def node_unit(
    name: str, user: str, folder: Path, options: Sequence[str], token: bytes | None, health: str
) -> Unit:
    """Return the unit that runs the node of an absolute state directory.

    :param options: further options of `meshfold node run`
    :param token: with which the node joins if it has not yet
    :param health: the result of `health_address`
    """
    files = {} if token is None else {FILES / f"{name}.token": token}
    options = (*(f"--token-file={path}" for path in files), *options)
    more = (
        "Type=notify",
        # An app may load a large model when it is imported.
        "TimeoutStartSec=170",
        "WatchdogSec=60",
        # The watchdog aborts the process. It then logs its stacks, and writes no keys to a core dump.
        "LimitCORE=0",
        f"Environment=PYTHONFAULTHANDLER=1 {_quoted(f'{_HEALTH}={health}')}",
        # An app that is not installed is found in the user's home folder.
        "WorkingDirectory=-~",
        " ".join(
            (
                f"ReadWritePaths={_quoted(folder)}",
                *(_quoted(f"-{path}") for path in _writable_folders(options)),
            )
        ),
        f"Environment={_quoted(f'MESHFOLD_CONTEXTS={folder}/contexts')} PYTHONUNBUFFERED=1",
        "EnvironmentFile=-/etc/default/%N",
    )
    text = _UNIT.format(
        description=_OF_NODE,
        # Units stop in the reverse order, so the node can still send its last events.
        after=f"{NATS_UNIT}.service",
        user=user,
        command=_command(
            sys.executable, "-P", "-m", "meshfold", "node", "run", "--state-dir", folder, *options
        ),
        more="\n".join(more),
    )
    return Unit(name, user, text, files)


def _writable_folders(options: Sequence[str]) -> list[str]:
    """Return the folders that the settings of a node allow, and those of the sinks of its gateway file.

    Raises `ConfigError` if the settings are invalid, and `WiringError` if the gateway file is.
    """
    from meshfold_actors.files.syntax import read_file
    from meshfold_connectors.gateway.document import read_document

    config = _settings_file(options)
    folders = [] if config is None else load_allow_settings(config, {}).files
    app = _option(options, "--app") or (config and load_settings(config, environ={}).app)
    if app and app.endswith(GATEWAY_SUFFIXES) and (file := Path(app).absolute()).is_file():
        named = (sink.config.get("folder") for sink in read_document(read_file(file), file).sinks.values())
        folders += [str(file.parent / folder) for folder in named if isinstance(folder, str)]
    return folders


def _option(options: Sequence[str], name: str) -> str | None:
    words = [word for option in options for word in option.split("=", 1)]
    return next((value for word, value in pairwise(words) if word == name), None)


def _settings_file(options: Sequence[str]) -> Path | None:
    path = _option(options, "--config")
    return Path(path) if path is not None and Path(path).exists() else None


def health_address(name: str, options: Sequence[str], units: Path) -> str:
    """Return the `host:port` on which a unit serves its health pages and metrics.

    Unless its options or settings name one, it is a free port on loopback, which a reinstalled unit keeps.

    :raises ConfigError: if the settings are invalid
    :raises OSError: if a unit in `units` cannot be read
    """
    config = _settings_file(options)
    configured = None if config is None else load_settings(config, environ={}).health_listen
    if chosen := _option(options, "--health-listen") or configured:
        return chosen
    ports = {
        path.stem: int(port)
        for path in units.glob("*.service")
        if path.is_file()
        for port in re.findall(rf"{_HEALTH}=\S+:(\d+)", path.read_text(errors="replace"))
    }
    free = (port for port in count(HEALTH_PORT) if port not in ports.values() and not _is_listening(port))
    return f"127.0.0.1:{ports.get(name) or next(free)}"


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(("127.0.0.1", port)) == 0


def units_of_user(units: Path, user: str) -> list[str]:
    """Return the files in a folder that are units of nodes, and run as this user.

    :raises OSError: if one cannot be read
    """
    wanted = {f"Description={_OF_NODE}", f"User={user}"}
    paths = sorted(path for path in units.glob("*.service") if path.is_file())
    return [path.name for path in paths if wanted <= set(path.read_text(errors="replace").splitlines())]


def server_name(config: str, units: Path) -> str:
    """Return the name for this host's NATS server: its address, or the host name if `config` lists none.

    JetStream assigns replicas by server name, so a host that takes over the address of a lost host also
    receives its replicas. A server whose unit is already installed in `units` keeps its name.

    :raises ConfigError: unless this host has exactly one of the addresses
    :raises OSError: if the unit cannot be read
    """
    unit = units / f"{NATS_UNIT}.service"
    if unit.exists() and (installed := re.search(r" --name (\S+)", unit.read_text(errors="replace"))):
        return installed[1]
    listed = re.search(f"{_SERVERS}(.*)", config)
    if listed is None:
        return "%H"
    own = [host for host in listed[1].split() if is_own_address(host, resolve=True)]
    if len(own) != 1:
        raise ConfigError(
            f"this host has {len(own)} of the addresses of the servers ({listed[1]})",
            fix="assign one of these addresses to this host, or pass the one that reaches it as --nats-name",
            item="--nats-config",
        )
    return own[0]


def check_store_is_kept(config: str, folder: Path) -> None:
    """Check that a configuration does not turn the single server that is installed into part of a cluster.

    :param folder: where the installed configuration is
    :raises ConfigError: if it does
    :raises OSError: if that cannot be read
    """
    installed = folder / f"{NATS_UNIT}.conf"
    cluster = re.compile(r"(?m)^\s*cluster\b")
    if (
        cluster.search(config)
        and installed.exists()
        and not cluster.search(installed.read_text(errors="replace"))
    ):
        raise ConfigError(
            "the NATS server of this host deletes its stored events when it joins a cluster",
            fix="run `meshfold store backup FILE` on a voter, repeat this command with --store-backed-up, and"
            " run `meshfold store restore FILE --yes` when all three servers are running",
            item="--nats-config",
        )


def nats_unit(config: str, name: str) -> Unit:
    """Return the unit of a NATS server. It lets clients move to another server before it stops.

    :param config: the text of its configuration
    :raises ConfigError: if nats-server is not installed
    """
    path = FILES / f"{NATS_UNIT}.conf"
    text = _UNIT.format(
        description="NATS server of a Meshfold mesh",
        after="",
        user=NATS_UNIT,
        command=_command(find_server(), "--config", path) + f" --name {name} --store_dir %S/{NATS_UNIT}",
        more=f"StateDirectory={NATS_UNIT}\nStateDirectoryMode=0700\nKillSignal=SIGUSR2\nLimitNOFILE=65536",
    )
    # `meshfold init` puts the store of a single server into the voter's folder,
    # which this server cannot open.
    own_store = re.sub(r"(?m)^(jetstream \{ )store_dir: .*, (sync_interval)", r"\1\2", config)
    return Unit(NATS_UNIT, NATS_UNIT, text, {path: own_store.encode()})


def cluster_config(accounts: BrokerAccounts, urls: str, sync_interval: str = SYNC_ALWAYS) -> str | None:
    """Return one configuration for all servers in `urls`, with a new password for their cluster routes.

    Return None if there is only one server, or if their ports differ.

    :param sync_interval: see `sync_setting`
    """
    servers = [urlsplit(url) for url in urls.split(",")]
    port, *other_ports = {server.port or NATS_PORT for server in servers}
    if other_ports or len(servers) == 1:
        return None
    password = secrets.token_hex(24)
    hosts = (server.netloc.removesuffix(f":{port}") for server in servers)
    routes = json.dumps([f"nats://route:{password}@{host}:{CLUSTER_PORT}" for host in hosts])
    return (
        f"port: {port}\n{LIMITS_CONFIG}"
        f'lame_duck_duration: "30s"\njetstream {{ {sync_setting(sync_interval)} }}\n'
        f"{_SERVERS}{' '.join(str(server.hostname) for server in servers)}\n"
        f"cluster {{\n{CLUSTER_OPTIONS}  port: {CLUSTER_PORT}\n"
        f'  authorization {{ user: route, password: "{password}" }}\n  routes: {routes}\n}}\n'
    ) + accounts.config()


def write_cluster_config(created: NewMesh, sync_interval: str = SYNC_ALWAYS) -> Path | None:
    """Write the cluster configuration to the directory of each voter, and return the path of the first copy.

    An existing configuration is kept, with its password. Return None if `cluster_config` does.

    :raises OSError: if it cannot be written
    """
    folder = created.context.state_dir
    first = folder / CLUSTER_CONF
    text = cluster_config(
        AuthorityFolder.open(folder / "authority").accounts, created.context.url, sync_interval
    )
    if text is None:
        return None
    content = first.read_bytes() if first.exists() else text.encode()
    for voter_folder in (folder, *created.voter_folders):
        write_private(voter_folder / CLUSTER_CONF, content)
    return first
