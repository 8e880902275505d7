"""The init container of a NATS server, which keeps a changed number of servers from deleting the store.

It decides by the volume and by the running servers, so it does not matter which tool has applied the chart.
No value of the chart overrides it: that would stay in Git, and confirm the next change too.
"""

from pathlib import Path
from typing import Final

from meshfold_core.errors import ConfigError
from meshfold_ops.deploy.kubernetes.probes import is_clustered

__all__ = ("check_store", "require_cluster")

MONITOR_PORT: Final = 8222


def check_store(volume: Path, pod: str, replicas: int) -> None:
    """Return if a server can use the store on its volume. Nothing is changed.

    :raises ConfigError: if a single server would join a cluster, or a server of a cluster would run alone
    """
    present = 3 if _was_clustered(volume) else 1
    if present != replicas and (present > 1 or any(volume.glob("jetstream/*/streams/*"))):
        owner = "a cluster" if present > 1 else "a single server"
        raise ConfigError(
            f"this server does not start, because it would lose the store of {owner} on its volume",
            fix=f"set nats.replicas back to {present}. Then {_steps(pod, present, replicas)}",
            item="nats.replicas",
        )


def require_cluster(volume: Path, pod: str, replicas: int) -> None:
    """Return unless this is a new server, and the first one may still run alone.

    Clients would otherwise be divided between two stores. The first server keeps running meanwhile, because
    a rolling update replaces it last.

    :raises ConfigError: if so; the caller tries again
    """
    servers, _, ordinal = pod.rpartition("-")
    if ordinal == "0" or _was_clustered(volume):
        return
    hosts = (f"{servers}-{number}.{servers}-peers" for number in range(replicas))
    if not any(is_clustered(host, MONITOR_PORT) for host in hosts):
        raise ConfigError(
            f"this server starts when {servers}-0 runs as part of a cluster",
            fix=f"if that is a single server, it would lose its store, so {_steps(pod, 1, 3)}",
            item="nats.replicas",
        )


def _was_clustered(volume: Path) -> bool:
    """Whether the volume has the Raft group in which a cluster records its streams."""
    return any(volume.glob("jetstream/*/_js_/_meta_"))


def _steps(pod: str, present: int, wanted: int) -> str:
    servers = pod.rpartition("-")[0]
    voter = f"{servers.removesuffix('-nats')}-voters-0"
    claims = " ".join(f"pvc/state-{servers}-{number}" for number in range(present))
    return (
        "move the store with these steps:"
        f" (1) kubectl exec {voter} -- meshfold store backup - > store.backup"
        f" (2) apply the chart with nats.replicas={wanted}"
        f" (3) kubectl delete {claims} pod/{servers}-0"
        f" (4) kubectl rollout status statefulset/{servers}"
        f" (5) kubectl exec --stdin {voter} -- meshfold store restore - --yes < store.backup"
    )
