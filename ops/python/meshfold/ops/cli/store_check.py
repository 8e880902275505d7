"""The check of `meshfold doctor` on JetStream: which failures the stored events survive."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from typing import Any, Final

from meshfold.core.errors import MeshfoldError, StoreUnavailable, TransportTimeout
from meshfold.mesh.member.enrolment import AuthorityFolder
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.transport import NatsTransport

__all__ = ("inspect_store", "judge_store")

ASK_S: Final = 3.0
#: Earlier servers go on after an error of the disk, and can lose what they acknowledge then.
VERSION_MIN: Final = (2, 14, 3)
#: A longer `sync_interval` gets a warning.
SYNC_S_MAX: Final = 10.0
SETTINGS: Final = "$SYS.REQ.SERVER.PING.JSZ"


async def inspect_store(node: Any) -> dict[str, Any]:
    """Return what the voters know of the stream, or `error`; and the server's `config` if this machine may ask for it."""
    try:
        found: dict[str, Any] = await node.session.voter_client.ask_once("durable_store", {}, ASK_S)
    except MeshfoldError as error:
        return {"error": str(error), "down": isinstance(error, StoreUnavailable | TransportTimeout)}
    try:
        return found | {"config": await _server_config(node.session.runtime)}
    except (MeshfoldError, ValueError, LookupError, TypeError):
        return found


async def _server_config(runtime: Runtime) -> dict[str, Any]:
    context = runtime.context
    inbox = f"_INBOX.{os.urandom(8).hex()}"
    if context.authority_dir is None or context.login is not None:
        return {}
    login = AuthorityFolder.open(context.authority_dir).system_login(inbox, SETTINGS)
    if login is None:
        return {}
    transport = NatsTransport(context.url, name="doctor", login=login.over(context.tls), inbox_prefix=inbox)
    try:
        await transport.connect()
        return dict(
            json.loads((await transport.request(SETTINGS, b"", timeout_s=ASK_S)).data)["data"]["config"]
        )
    finally:
        await transport.close()


def judge_store(server: Mapping[str, Any], store: Mapping[str, Any]) -> tuple[str, str]:
    """Return what the store survives, and what should be changed, which is empty while no route is durable."""
    if "error" in store:
        fix = "check that a voter and most of the NATS servers run, or all of them if one has an empty disk"
        return f"not available: {store['error']}", fix if store.get("down") else ""
    config = store.get("config", {})
    fixes = list[str]()
    replicas = store.get("replicas") or (3 if server.get("cluster") else 1)
    parts = [f"{store['routes']} durable routes and states of tasks survive a crash of the server"]
    if away := store.get("away"):
        parts.append(f"only {replicas - len(away)} of {replicas} replicas are left")
        # For a server that it has not seen since its own start, NATS gives a sentence in place of the name.
        which = "that is missing" if any(" " in name for name in away) else ", ".join(away)
        fixes.append(
            f"start the NATS server {which}, or a new one with its address and server name"
            ' (see "A lost host" in docs/operate/recovery.md)'
        )
    elif replicas >= 3:
        parts.append(f"{replicas} replicas survive the loss of {(replicas - 1) // 2} of their machines")
    else:
        parts.append(
            f"replicas {replicas}: storing stops while a server is down, and a lost disk is refilled from outboxes"
        )
        fixes += [f"nats stream edit {store['stream']} --replicas 3"] if server.get("cluster") else []
    if config.get("sync_always"):
        parts.append("sync_interval always survives a power failure")
    elif sync_s := config.get("sync_interval", 0) / 1e9:
        parts.append(
            f"sync_interval {sync_s:g}s: a power failure loses up to that much, which outboxes refill"
        )
        fixes += ["set sync_interval to 1s or always"] if sync_s > SYNC_S_MAX else []
    else:
        parts.append(
            "strict and sync_interval are unknown without --monitor: by default, a power failure loses up to 2 minutes"
        )
    if tuple(map(int, re.findall(r"\d+", str(server.get("version")))[:3])) < VERSION_MIN:
        parts.append(f"version {server.get('version')} may lose events after an error of the disk")
        fixes.append(f"use nats-server {'.'.join(map(str, VERSION_MIN))} or newer")
    if config and not config.get("strict"):
        parts.append("strict is false: the owner of any route can purge the whole store")
        fixes.append("remove `strict: false` from the server's jetstream block")
    if store["losses"]:
        parts.append(f"times that the broker has lost stored data: {store['losses']}")
    return "; ".join(parts), "; ".join(fixes) if store["routes"] else ""
