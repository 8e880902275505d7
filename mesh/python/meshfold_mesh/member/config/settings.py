"""The settings of a node.

Command-line options override `MESHFOLD_*` and `NATS_*` variables, which override `meshfold.toml`.

The file can name code to run, secrets to read and a server to send them to. It is therefore read only if the
user names it, never just because it is in the working directory. Relative paths in it are resolved against
its own folder.

An unknown key, a wrong type or a syntax error in the file raises an error that names the line.
`meshfold node schema` prints the file's JSON Schema, which is generated from the same types.
"""

import contextlib
import difflib
import functools
import math
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from meshfold_core.durations import to_seconds
from meshfold_core.errors import ConfigError, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.toml import NotToml, parse_toml
from meshfold_mesh.base.files import read_named_text
from meshfold_mesh.base.folders import is_trusted
from meshfold_mesh.base.shutdown import SHUTDOWN_TIMEOUT_S
from meshfold_mesh.member.config.connections import Connection, parse_connections

__all__ = (
    "FILE_NAME",
    "GATEWAY_SUFFIXES",
    "AllowSettings",
    "NodeSettings",
    "PackSettings",
    "Settings",
    "json_schema",
    "load_allow_settings",
    "load_connections",
    "load_pack_settings",
    "load_settings",
    "read_connections",
)

FILE_NAME: Final = "meshfold.toml"
#: An `app` with one of these suffixes is a gateway file.
GATEWAY_SUFFIXES: Final = (".toml", ".json")
FILE_BYTES_MAX: Final = 1024 * 1024
SHUTDOWN_TIMEOUT_S_MAX: Final = 86_400
#: The settings of `[node]` that are paths.
_PATHS: Final = (
    "state_dir",
    "creds",
    "nkey",
    "password_file",
    "token_file",
    "ca",
    "cert",
    "key",
    "join_token_file",
    "api_cert",
    "api_key",
    "api_pages",
)

_log = get_logger("meshfold.mesh")


class NodeSettings(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The table `[node]`."""

    #: the node's name; a joined node has the name of its token
    name: str | None = None
    #: folder of the node's or the mesh's state
    state_dir: str | None = None
    #: whether that folder is lost when the node is replaced, as in a pod without a volume
    temporary_state: bool = False
    #: the server's URL, or several joined by commas; overrides the URL that the mesh provides
    nats: str | None = None
    #: your own creds file, nkey file, user or token, for servers that do not use the mesh's JWTs
    creds: str | None = None
    nkey: str | None = None
    user: str | None = None
    password_file: str | None = None
    token_file: str | None = None
    #: TLS: the CAs to trust, and this client's certificate and key
    ca: str | None = None
    cert: str | None = None
    key: str | None = None
    #: file that holds a join token, used when `state_dir` holds no identity
    join_token_file: str | None = None
    #: what runs on the node: `sampler`, `reader`, `api`, a gateway file, or `package.module:function`
    app: str | None = None
    #: the app version that `meshfold status` shows; by default, the version of its module or package
    app_version: str | None = None
    #: routes that `reader` bridges in
    read: list[str] = msgspec.field(default_factory=list)
    #: the address for health checks and metrics, such as `127.0.0.1:8080`; by default, they are not served
    health_listen: str | None = None
    #: how long application code may continue when the node stops: seconds, or a string such as `2m`
    shutdown_timeout: float | str = SHUTDOWN_TIMEOUT_S
    #: the options of the app `api`; see `meshfold node api --help`
    api_listen: str = "127.0.0.1:8090"
    api_cert: str | None = None
    api_key: str | None = None
    api_insecure: bool = False
    api_pages: str | None = None
    api_origins: list[str] = msgspec.field(default_factory=list)
    log_level: str = "warning"
    log_format: str = "text"

    @property
    def shutdown_timeout_s(self) -> float:
        """`shutdown_timeout` in seconds, or NaN if it is not a duration."""
        with contextlib.suppress(ValueError):
            return float(self.shutdown_timeout)
        with contextlib.suppress(WiringError):
            return to_seconds(self.shutdown_timeout, "shutdown_timeout")
        return math.nan


class PackSettings(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The table `[packs]`."""

    #: public keys of the authors whose packs may be loaded and used
    trust: list[str] = msgspec.field(default_factory=list)
    #: the folder of the loaded packs; by default, `meshfold/packs` in the user's data folder
    dir: str | None = None


class AllowSettings(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The table `[allow]`: what a network file may use outside the mesh, apart from connections."""

    #: the `host:port` addresses that templates may read from, send HTTP requests to, or listen on
    connect: list[str] = msgspec.field(default_factory=list)
    http: list[str] = msgspec.field(default_factory=list)
    listen: list[str] = msgspec.field(default_factory=list)
    #: devices that templates may read, such as `/dev/video0`
    devices: list[str] = msgspec.field(default_factory=list)
    #: a list of 0.4. It is only read to convert the revision that 0.4 has saved
    write: list[str] = msgspec.field(default_factory=list)
    #: folders that templates, and the connectors of a gateway file of the rules, may read and write
    files: list[str] = msgspec.field(default_factory=list)
    #: programs that templates may start
    programs: list[str] = msgspec.field(default_factory=list)
    #: for templates: `PATH@host:port` for a file or folder that `$file` may read for that server, and
    #: `$NAME@host:port` for a variable that `$env` may read
    secrets: list[str] = msgspec.field(default_factory=list)
    #: installed Python packages whose templates and connectors a gateway file of the rules may use
    packages: list[str] = msgspec.field(default_factory=list)

    def effects(self) -> dict[str, list[str]]:
        """Return the lists that are arguments of `Effects`."""
        lists = msgspec.structs.asdict(self)
        return {name: own for name, own in lists.items() if name not in ("packages", "write")}


class Settings(msgspec.Struct, forbid_unknown_fields=True):
    """The whole file."""

    node: NodeSettings = msgspec.field(default_factory=NodeSettings)
    packs: PackSettings = msgspec.field(default_factory=PackSettings)
    allow: AllowSettings = msgspec.field(default_factory=AllowSettings)
    #: by name: `use`, `write`, and the connection settings of that connector
    connections: dict[str, dict[str, Any]] = {}


#: Maps each variable to its setting. Variables with secrets are not settings; they are read where they are
#: used.
_VARIABLES: Final = {
    "NATS_URL": "nats",
    "NATS_CREDS": "creds",
    "NATS_NKEY": "nkey",
    "NATS_USER": "user",
    "NATS_CA": "ca",
    "NATS_CERT": "cert",
    "NATS_KEY": "key",
    "MESHFOLD_NAME": "name",
    "MESHFOLD_STATE_DIR": "state_dir",
    "MESHFOLD_TEMPORARY_STATE": "temporary_state",
    "MESHFOLD_NATS": "nats",
    "MESHFOLD_CREDS": "creds",
    "MESHFOLD_NKEY": "nkey",
    "MESHFOLD_CA": "ca",
    "MESHFOLD_CERT": "cert",
    "MESHFOLD_KEY": "key",
    "MESHFOLD_PASSWORD_FILE": "password_file",
    "MESHFOLD_TOKEN_FILE": "token_file",
    "MESHFOLD_JOIN_TOKEN_FILE": "join_token_file",
    "MESHFOLD_APP": "app",
    "MESHFOLD_APP_VERSION": "app_version",
    "MESHFOLD_READ": "read",
    "MESHFOLD_HTTP": "health_listen",
    "MESHFOLD_HEALTH_LISTEN": "health_listen",
    "MESHFOLD_SHUTDOWN_TIMEOUT": "shutdown_timeout",
    "MESHFOLD_API_LISTEN": "api_listen",
    "MESHFOLD_API_CERT": "api_cert",
    "MESHFOLD_API_KEY": "api_key",
    "MESHFOLD_API_INSECURE": "api_insecure",
    "MESHFOLD_API_PAGES": "api_pages",
    "MESHFOLD_API_ORIGINS": "api_origins",
    "MESHFOLD_LOG_LEVEL": "log_level",
    "MESHFOLD_LOG_FORMAT": "log_format",
}
#: Variables that are read elsewhere.
_OTHER: Final = frozenset(
    {
        "MESHFOLD_CONTEXT",
        "MESHFOLD_CONTEXTS",
        "MESHFOLD_JOIN_TOKEN",
        "MESHFOLD_INVITE_NATS",
        "MESHFOLD_CONFIG",
        "MESHFOLD_CONNECTIONS",
        "MESHFOLD_PASSPHRASE_FILE",
        "MESHFOLD_PACKS_DIR",
        "MESHFOLD_PACKS_TRUST",
        *(f"MESHFOLD_ALLOW_{name.upper()}" for name in AllowSettings.__struct_fields__),
    }
)
_BOOLEANS: Final = {"true": True, "false": False, "1": True, "0": False}
_FOREIGN: Final = re.compile(r"MESHFOLD_(TEST|BENCH|JAEGER|NATS_CHART|SERVICE|PORT)")


def json_schema() -> dict[str, Any]:
    """The JSON Schema (2020-12) of `meshfold.toml`."""
    schema = msgspec.json.schema(Settings)
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", "title": FILE_NAME, **schema}


def load_settings(
    path: Path | None = None,
    *,
    environ: Mapping[str, str] | None = None,
    options: Mapping[str, Any] | None = None,
) -> NodeSettings:
    """Load the settings.

    :param path: the settings file; None uses `MESHFOLD_CONFIG`. If neither is set, a `meshfold.toml` in the
        working directory is not read, and causes a warning
    :param options: the command-line options; None values are ignored
    :raises ConfigError: with the file and line, variable or option that is invalid, and what to write instead
    """
    environ = os.environ if environ is None else environ
    chosen = path or _default_file(environ)
    document = _read(chosen) if chosen is not None else {}
    node = dict(document.get("node", {})) if isinstance(document.get("node", {}), dict) else document["node"]
    if chosen is not None:
        _convert({**document, "node": node}, chosen)
        node |= {key: _beside(chosen, node[key]) for key in _PATHS if key in node}
        if (node.get("app") or "").endswith(GATEWAY_SUFFIXES):
            node["app"] = _beside(chosen, node["app"])
    for variable, value in _variables(environ).items():
        node[_VARIABLES[variable]] = _parse_variable(variable, value)
    node |= {key: value for key, value in (options or {}).items() if value is not None}
    settings = _convert({"node": node}, None).node
    _check(settings)
    return settings


def load_pack_settings(path: Path | None = None) -> PackSettings:
    """Read the settings of packs. The file is found, and errors are raised, as in `load_settings`."""
    chosen = path or _default_file(os.environ)
    settings = PackSettings() if chosen is None else _convert(_read(chosen), chosen).packs
    if chosen is not None and settings.dir is not None:
        settings.dir = _beside(chosen, settings.dir)
    trust = os.environ.get("MESHFOLD_PACKS_TRUST", "").replace(",", " ").split()
    return PackSettings(
        trust=trust or settings.trust, dir=os.environ.get("MESHFOLD_PACKS_DIR") or settings.dir
    )


def load_allow_settings(path: Path | None, options: Mapping[str, Any]) -> AllowSettings:
    """Load what network files may use. The file is found, and errors are raised, as in `load_settings`.

    The lists from the file, the comma-separated `MESHFOLD_ALLOW_*` variables and the options are combined.
    """
    chosen = path or _default_file(os.environ)
    allowed = AllowSettings() if chosen is None else _convert(_read(chosen), chosen).allow
    if chosen is not None:
        allowed.files = [_beside(chosen, folder) for folder in allowed.files]
        allowed.secrets = [
            name if name.startswith("$") else _beside(chosen, name) for name in allowed.secrets
        ]
    for name in AllowSettings.__struct_fields__:
        variable = os.environ.get(f"MESHFOLD_ALLOW_{name.upper()}", "")
        getattr(allowed, name).extend((*filter(None, variable.split(",")), *(options.get(name) or ())))
    return allowed


def load_connections(path: Path | None) -> dict[str, Connection]:
    """Load the connections. The file is found, and errors are raised, as in `load_settings`.

    `MESHFOLD_CONNECTIONS` has further ones as a JSON object, which replace those with the same names.
    """
    chosen = path or _default_file(os.environ)
    connections = {} if chosen is None else read_connections(chosen)
    variable = "MESHFOLD_CONNECTIONS"
    try:
        tables = msgspec.json.decode(os.environ.get(variable) or "{}", type=dict[str, dict[str, Any]])
    except msgspec.DecodeError as error:
        fix = 'write a JSON object such as {"press": {"use": "modbus", "url": "tcp://10.0.0.5"}}'
        raise ConfigError(f"{variable} is not valid: {error}", fix=fix, item=variable) from None
    folder = Path.cwd() if chosen is None else chosen.absolute().parent
    return connections | parse_connections(tables, folder, variable)


def read_connections(file: Path) -> dict[str, Connection]:
    """Return the connections of one settings file. Raises `ConfigError` if it is invalid."""
    return parse_connections(_convert(_read(file), file).connections, file.absolute().parent, str(file))


def _default_file(environ: Mapping[str, str]) -> Path | None:
    if environ.get("MESHFOLD_CONFIG"):
        return Path(environ["MESHFOLD_CONFIG"])
    if os.path.lexists(FILE_NAME):
        _warn_unused(Path(FILE_NAME).absolute())
    return None


@functools.lru_cache(maxsize=1)
def _warn_unused(path: Path) -> None:
    """Warn about an unused settings file. It is cached, because a command loads its settings repeatedly."""
    owner = "" if is_trusted(path.lstat()) else ", and it belongs to another user"
    _log.warning(
        "%s in the working directory is not used: it was not named%s. If you trust it,"
        " name it with --config or MESHFOLD_CONFIG",
        FILE_NAME,
        owner,
    )


def _beside(file: Path, path: str) -> str:
    """Resolve a path from a settings file, independently of the working directory.

    A path with `~` is left unchanged, and is rejected where it is used.
    """
    return path if not path or path.startswith("~") else str(file.absolute().parent / path)


def _variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are set. `MESHFOLD_*` come after `NATS_*`, so that they take precedence.

    :raises ConfigError: for an unknown `MESHFOLD_*` variable
    """
    for name in environ:
        if name.startswith("MESHFOLD_") and name not in _VARIABLES and name not in _OTHER:
            if _FOREIGN.match(name):
                continue
            raise ConfigError(
                f"unknown variable {name}",
                fix=_nearest(name, (*_VARIABLES, *_OTHER), prefix="MESHFOLD_"),
                item=name,
            )
    return {name: environ[name] for name in _VARIABLES if environ.get(name)}


def _parse_variable(variable: str, text: str) -> str | bool | list[str]:
    setting = _VARIABLES[variable]
    if setting in ("read", "api_origins"):
        return [part for part in text.split(",") if part]
    if setting not in ("temporary_state", "api_insecure"):
        return text
    if text.lower() not in _BOOLEANS:
        raise ConfigError(
            f"{variable} cannot be {text!r}", fix=f"use one of {', '.join(_BOOLEANS)}", item=variable
        )
    return _BOOLEANS[text.lower()]


def _read(path: Path) -> dict[str, Any]:
    text = read_named_text(path, FILE_BYTES_MAX, str(path))
    if not text.strip():
        # A full disk or a failed template may have emptied it, so this does not mean "all defaults".
        raise ConfigError(
            f"{path}:1: the file is empty", fix="write [node] into it, or remove it", item=str(path)
        )
    try:
        return parse_toml(text)
    except NotToml as error:
        raise ConfigError(f"{path}:{error.line}: {error}", item=str(path)) from None


def _line_of(path: Path, key: str) -> int:
    """Return the line in which a key occurs first."""
    for number, line in enumerate(read_named_text(path, FILE_BYTES_MAX, str(path)).splitlines(), 1):
        if re.match(rf"\s*\[?\s*{re.escape(key)}\b", line):
            return number
    return 1


def _convert(document: dict[str, Any], path: Path | None) -> Settings:
    def refusal(key: str, what: str, fix: str) -> ConfigError:
        place = f"{path}:{_line_of(path, key)}: " if path is not None else ""
        return ConfigError(f"{place}{what}", fix=fix, item=key)

    tables = (
        (document, Settings),
        (document.get("node"), NodeSettings),
        (document.get("packs"), PackSettings),
        (document.get("allow"), AllowSettings),
    )
    for table, kind in tables:
        known = list(kind.__struct_fields__)
        for key in table if isinstance(table, dict) else ():
            if key not in known:
                raise refusal(key, f"unknown key {key!r}", _nearest(key, known))
    try:
        return msgspec.convert(document, Settings)
    except msgspec.ValidationError as error:
        # msgspec reports the location only in its message.
        what, _, where = str(error).partition(" - at")
        named = re.search(r"`\$\.(?:node\.|packs\.|allow\.)?(\w+)", where)
        key = named[1] if named else "node"
        raise refusal(key, f"{key}: {what}", "`meshfold node schema` shows what goes where") from None


def _nearest(name: str, known: Iterable[str], prefix: str = "") -> str:
    """Suggest a known name that is similar, apart from the common prefix."""
    ends = sorted(candidate.removeprefix(prefix) for candidate in known if candidate.startswith(prefix))
    close = difflib.get_close_matches(name.removeprefix(prefix), ends, n=1)
    if close := close or [end for end in ends if end.endswith(f"_{name}")]:
        return f"did you mean {prefix}{close[0]}?"
    return f"known: {', '.join(prefix + end for end in ends)}"


LEVELS: Final = ("debug", "info", "warning", "error")
FORMATS: Final = ("text", "json")


def _check(settings: NodeSettings) -> None:
    for name, value, allowed in (
        ("log_level", settings.log_level, LEVELS),
        ("log_format", settings.log_format, FORMATS),
    ):
        if value not in allowed:
            raise ConfigError(
                f"{name} {value!r} is unknown", fix=f"use one of {', '.join(allowed)}", item=name
            )
    if not 0 <= settings.shutdown_timeout_s <= SHUTDOWN_TIMEOUT_S_MAX:
        raise ConfigError(
            f"shutdown_timeout cannot be {settings.shutdown_timeout!r}",
            fix='use a duration of up to one day, such as "30s"',
            item="shutdown_timeout",
        )
    if settings.health_listen is not None:
        host, _, port = settings.health_listen.rpartition(":")
        if not host or not re.fullmatch(r"[0-9]{1,5}", port) or int(port) > 65_535:
            raise ConfigError(
                f"health_listen {settings.health_listen!r} is not an address",
                fix="write host:port",
                item="health_listen",
            )
