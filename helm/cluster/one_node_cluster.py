"""A real Kubernetes with one node.

It runs in the namespaces that tools/cluster_test.sh creates, and ends with them.
"""

from __future__ import annotations

import json
import os
import secrets
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from select import select
from typing import Any

NODE = "10.244.0.1"
PODS = "10.244.0.0/24"
SERVICES = "10.96.0.0/24"
PAUSE = "docker.io/meshfold-test/pause:1"
#: Each is used once.
VOLUMES = 64
WAIT_S = 420


def run(*command: str | Path, given: str = "") -> str:
    """Run a command that must succeed, and return its output."""
    done = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def eventually(condition: Callable[[], Any]) -> Any:
    """Call `condition` until it returns a true value without a failed assertion, and return that value."""
    deadline = time.monotonic() + WAIT_S
    while True:
        try:
            found = condition()
            assert found
            return found
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        select([], [], [], 2)


class Cluster:
    """Starts the cluster with images of the Docker engine. `kubectl` and `helm` then use it."""

    def __init__(self, folder: Path, *images: str) -> None:
        assert not any(name.startswith(("e", "w")) for _, name in socket.if_nameindex()), (
            "use tools/cluster_test.sh"
        )
        self._folder = folder
        self._processes: list[subprocess.Popen[bytes]] = []
        self._network()
        self._control_plane()
        self._runtime(images)
        self._node()
        self._volumes()

    def _write(self, name: str, content: Any) -> str:
        path = self._folder / name
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return str(path)

    def _start(self, program: str, **options: object) -> None:
        command = [program, *(f"--{name.replace('_', '-')}={value}" for name, value in options.items())]
        with (self._folder / f"{program}.log").open("wb") as log:
            self._processes.append(subprocess.Popen(command, stdout=log, stderr=log, cwd=self._folder))

    def _network(self) -> None:
        links = f"link set lo up\nlink add pods type bridge\naddr add {NODE}/24 dev pods\nlink set pods up\n"
        run("ip", "-batch", "-", given=f"{links}route add {SERVICES} dev pods\n")
        for path in ("/run/containerd", "/run/netns", "/var/lib/cni", "/var/lib/kubelet", "/var/log"):
            os.makedirs(path, exist_ok=True)
            run("mount", "-t", "tmpfs", "cluster", path)
        run("mount", "--make-rshared", "/")
        addresses = {"type": "host-local", "subnet": PODS, "routes": [{"dst": SERVICES}]}
        bridge = {
            "type": "bridge",
            "bridge": "pods",
            "isGateway": True,
            "hairpinMode": True,
            "ipam": addresses,
        }
        self._write("pods.conflist", {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]})

    def _control_plane(self) -> None:
        token = secrets.token_hex()
        key = self._write("accounts.key", run("openssl", "genrsa"))
        self._start("etcd", data_dir="etcd", unsafe_no_fsync=True)
        self._start(
            "kube-apiserver",
            etcd_servers="http://127.0.0.1:2379",
            advertise_address=NODE,
            cert_dir=self._folder,
            service_account_issuer="https://kubernetes.default.svc",
            service_account_key_file=key,
            service_account_signing_key_file=key,
            token_auth_file=self._write("tokens", f"{token},admin,admin,system:masters"),
            authorization_mode="RBAC",
            service_cluster_ip_range=SERVICES,
            kubelet_preferred_address_types="InternalIP",
        )
        server = {"server": f"https://{NODE}:6443", "certificate-authority": f"{self._folder}/apiserver.crt"}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        os.environ["KUBECONFIG"] = self._write("kubeconfig", config)
        eventually(lambda: run("kubectl", "get", "--raw", "/readyz"))
        self._start("kube-scheduler", kubeconfig="kubeconfig", leader_elect=False)
        self._start(
            "kube-controller-manager",
            kubeconfig="kubeconfig",
            leader_elect=False,
            root_ca_file="apiserver.crt",
        )

    def _runtime(self, images: tuple[str, ...]) -> None:
        settings = f"""
            version = 2
            root = "{self._folder}/containerd"
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{PAUSE}"
            restrict_oom_score_adj = true
            cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{self._folder}"}}
        """
        self._start("containerd", config=self._write("containerd.toml", settings))
        container = run("docker", "create", images[0]).strip()
        run(
            "docker", "commit", '--change=ENTRYPOINT ["sleep"]', '--change=CMD ["infinity"]', container, PAUSE
        )
        run("docker", "rm", "--volumes", container)
        archive = self._folder / "images.tar"
        run("docker", "save", "--output", archive, *images, PAUSE)
        run("ctr", "--namespace=k8s.io", "images", "import", archive)
        archive.unlink()

    def _node(self) -> None:
        settings = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "failSwapOn": False,
            "clusterDNS": [NODE],
            "clusterDomain": "cluster.local",
            "resolvConf": self._write("resolv", ""),
            "evictionHard": {"memory.available": "100Mi"},
            "imageGCHighThresholdPercent": 100,
        }
        common = {"kubeconfig": "kubeconfig", "hostname_override": "node"}
        self._start("kubelet", config=self._write("kubelet.yaml", settings), node_ip=NODE, **common)
        self._start("kube-proxy", masquerade_all=True, conntrack_max_per_core=0, **common)
        zone = f".:53 {{\nbind {NODE}\nkubernetes cluster.local {{\nkubeconfig kubeconfig test\n}}\n}}\n"
        self._start("coredns", conf=self._write("Corefile", zone))
        eventually(lambda: run("kubectl", "wait", "--for=condition=Ready", "node/node"))

    def _volumes(self) -> None:
        anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        volumes = []
        for number in range(VOLUMES):
            (path := self._folder / f"volume-{number}").mkdir()
            spec = {
                "capacity": {"storage": "10Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
            }
            volumes.append(
                {
                    "apiVersion": "v1",
                    "kind": "PersistentVolume",
                    "metadata": {"name": path.name},
                    "spec": spec,
                }
            )
        run("kubectl", "create", "--filename=-", given="\n".join(map(json.dumps, volumes)))

    def stop(self) -> None:
        """Stop the servers."""
        for process in self._processes:
            process.kill()
            process.wait()
