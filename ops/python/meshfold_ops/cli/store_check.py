"""The JetStream check of `meshfold status --checks`: the failures that stored events survive."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import msgspec

from meshfold_core.errors import MeshfoldError, StoreUnavailable, TransportTimeout
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.store import STREAM_REPLICAS, is_clustered
from meshfold_mesh.protocol.store_summary import StoreSummary, StreamSummary
from meshfold_mesh.protocol.streams import DEFAULT_STREAM
from meshfold_mesh.transport import NatsTransport

__all__ = ("StoreState", "assess_store", "inspect_store")

QUERY_TIMEOUT_S: Final = 3.0
#: A longer `sync_interval` gets a warning.
SYNC_S_MAX: Final = 10.0
SETTINGS: Final = "$SYS.REQ.SERVER.PING.JSZ"


class _ServerConfig(msgspec.Struct):
    """The settings of JetStream that decide what survives."""

    sync_always: bool = False
    sync_interval_ns: float = msgspec.field(default=0, name="sync_interval")
    strict: bool = False


class _JetStreamInfo(msgspec.Struct):
    config: _ServerConfig


class _ServerResponse(msgspec.Struct):
    data: _JetStreamInfo


@dataclass(frozen=True, slots=True)
class StoreState:
    """What is known about the store."""

    #: the summary from a voter, or the error of that query
    summary: StoreSummary | MeshfoldError
    #: None unless this machine has permission to query the server for it
    config: _ServerConfig | None = None

    def with_config(self, monitored: object) -> StoreState:
        """Return it with the settings that the server's monitoring page shows, unless they are malformed."""
        try:
            return StoreState(self.summary, msgspec.convert(monitored, _ServerConfig))
        except msgspec.ValidationError:
            return self


async def inspect_store(node: Node) -> StoreState:
    """Query a voter for the state of the stream, and the server for its settings."""
    try:
        summary = await node.admin.store()
    except MeshfoldError as error:
        return StoreState(error)
    try:
        return StoreState(summary, await _server_config(node.admin.context))
    except MeshfoldError, ValueError:
        return StoreState(summary)


async def _server_config(context: Context) -> _ServerConfig | None:
    inbox = f"_INBOX.{os.urandom(8).hex()}"
    if context.authority_dir is None or context.login is not None:
        return None
    login = AuthorityFolder.open(context.authority_dir).system_login(inbox, SETTINGS)
    transport = NatsTransport(context.url, name="doctor", login=login.over(context.tls), inbox_prefix=inbox)
    try:
        await transport.connect()
        response = await transport.request(SETTINGS, b"", timeout_s=QUERY_TIMEOUT_S)
        return msgspec.json.decode(response.data, type=_ServerResponse).data.config
    finally:
        await transport.close()


def _assess_replicas(stream: StreamSummary, *, has_cluster: bool) -> tuple[str, str]:
    if (replicas := stream.replicas) is None:
        fix = f"see `meshfold status`; a cluster needs {STREAM_REPLICAS} NATS servers with JetStream"
        return "there is no stream yet, so nothing is stored", fix if has_cluster else ""
    if offline := stream.offline:
        # For a server that it has not seen since its own start, NATS gives a sentence in place of the name.
        which = "that is missing" if any(" " in name for name in offline) else ", ".join(offline)
        return (
            f"only {replicas - len(offline)} of {replicas} replicas are left",
            (
                f"start the NATS server {which}, or a new one with its address and server name"
                ' (see "A lost host" in docs/operate/recovery.md)'
            ),
        )
    if replicas >= 3:
        return f"{replicas} replicas survive the loss of {(replicas - 1) // 2} of their machines", ""
    return (
        (
            f"replicas {replicas}: storing stops while a server is down,"
            " and a lost disk is refilled from outboxes"
        ),
        f"nats stream edit {stream.stream} --replicas 3" if has_cluster else "",
    )


def assess_store(server: Mapping[str, object], state: StoreState) -> tuple[str, str]:
    """Return a description of the failures that the store survives, and the recommended changes.

    There are no recommendations while the mesh has no durable routes.
    """
    store = state.summary
    if isinstance(store, MeshfoldError):
        fix = "check that a voter and most of the NATS servers run, or all of them if one has an empty disk"
        return f"not available: {store}", fix if isinstance(
            store, StoreUnavailable | TransportTimeout
        ) else ""
    config = state.config or _ServerConfig()
    fixes = list[str]()
    fate = "survive a crash of the server" if store.stream else "are declared"
    parts = [f"{store.routes} durable routes and task states {fate}"]
    for alias, stream in {DEFAULT_STREAM: store, **store.other_streams}.items():
        text, fix = _assess_replicas(stream, has_cluster=is_clustered(server))
        parts.append(f"stream {alias}: {text}" if store.other_streams else text)
        fixes += [fix] if fix and fix not in fixes else []
    if config.sync_always:
        parts.append("sync_interval always survives a power failure")
    elif sync_s := config.sync_interval_ns / 1e9:
        parts.append(
            f"sync_interval {sync_s:g}s: a power failure loses up to that much, which outboxes refill"
        )
        fixes += ["set sync_interval to always"] if sync_s > SYNC_S_MAX else []
    else:
        parts.append(
            "strict and sync_interval are unknown without --monitor: by default,"
            " a power failure loses up to 2 minutes"
        )
    if state.config is not None and not config.strict:
        parts.append("strict is false: the owner of any route can purge the whole store")
        fixes.append("remove `strict: false` from the server's jetstream block")
    if store.losses:
        parts.append(f"times that the broker has lost stored data: {store.losses}")
    return "; ".join(parts), "; ".join(fixes) if store.routes else ""
