"""A real Kubernetes with three nodes, each in its own network, mount and process namespaces.

It runs in the namespaces that tools/cluster_test.sh creates, and ends with them.
"""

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

CONTROL_PLANE = "10.244.0.1"
#: The node `node-N` has the address 10.244.0.1N, and its pods are in 10.244.N.0/24.
NODES = (1, 2, 3)
SERVICES = "10.96.0.0/24"
PAUSE = "docker.io/meshfold-test/pause:1"
#: The local volumes of a node. Each is used once.
VOLUMES = 32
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


class _Machine:
    """Servers, with their files and logs in one folder."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self._folder = folder
        self._processes: list[subprocess.Popen[bytes]] = []
        self._via: tuple[str, ...] = ()

    def _write(self, name: str, content: Any) -> str:
        path = self._folder / name
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return str(path)

    def _start(self, program: str, **options: object) -> None:
        command = [
            *self._via,
            program,
            *(f"--{name.replace('_', '-')}={value}" for name, value in options.items()),
        ]
        with (self._folder / f"{program}.log").open("wb") as log:
            self._processes.append(subprocess.Popen(command, stdout=log, stderr=log, cwd=self._folder))

    def stop(self) -> None:
        """Kill the servers."""
        for process in self._processes:
            process.kill()
            process.wait()


class ClusterNode(_Machine):
    """A kubelet with its own containerd, pod network and local volumes."""

    def __init__(self, folder: Path, number: int, images: Path) -> None:
        self.name = f"node-{number}"
        super().__init__(folder / self.name)
        self._number = number
        self._create_namespaces()
        self._connect()
        self._start_runtime(images)
        self._start_kubelet()
        self._create_volumes()

    def _create_namespaces(self) -> None:
        private = "/run/containerd /run/netns /var/lib/cni /var/lib/kubelet /var/log"
        init = (
            f"for path in {private}; do mount --mkdir -t tmpfs node $path; done;"
            " mount --make-rshared /; touch booted; sleep infinity & wait"
        )
        unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        self._processes.append(subprocess.Popen([*unshare, "bash", "-ec", init], cwd=self._folder))
        eventually((self._folder / "booted").exists)
        pid = self._processes[0].pid
        self._via = (
            "nsenter",
            f"--target={pid}",
            "--net",
            "--mount",
            f"--pid=/proc/{pid}/ns/pid_for_children",
        )

    def _connect(self) -> None:
        routes = {number: f"route add 10.244.{number}.0/24 via 10.244.0.1{number}" for number in NODES}
        cable = f"link add {self.name} up master lan type veth peer eth0 netns {self._processes[0].pid}"
        run("ip", "-batch", "-", given=f"{cable}\n{routes.pop(self._number)}\n")
        inside = (
            "link set lo up",
            f"addr add 10.244.0.1{self._number}/24 dev eth0",
            "link set eth0 up",
            f"route add {SERVICES} dev eth0",
            *routes.values(),
        )
        run(*self._via, "ip", "-batch", "-", given="\n".join(inside))
        addresses = {
            "type": "host-local",
            "subnet": f"10.244.{self._number}.0/24",
            "routes": [{"dst": SERVICES}, {"dst": "10.244.0.0/16"}],
        }
        bridge = {
            "type": "bridge",
            "bridge": "pods",
            "isGateway": True,
            "hairpinMode": True,
            "ipam": addresses,
        }
        self._write("pods.conflist", {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]})

    def _start_runtime(self, images: Path) -> None:
        settings = f"""
            version = 2
            root = "{self._folder}/containerd"
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{PAUSE}"
            restrict_oom_score_adj = true
            cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{self._folder}"}}
        """
        self._start("containerd", config=self._write("containerd.toml", settings))
        eventually(lambda: self.images("import", images))

    def images(self, *arguments: str | Path) -> str:
        """Run `ctr images`."""
        return run(*self._via, "ctr", "--namespace=k8s.io", "images", *arguments)

    def _start_kubelet(self) -> None:
        settings = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "failSwapOn": False,
            "clusterDNS": [CONTROL_PLANE],
            "clusterDomain": "cluster.local",
            "resolvConf": self._write("resolv", ""),
            "evictionHard": {"memory.available": "100Mi"},
            "imageGCHighThresholdPercent": 100,
            # The nodes share one cgroup tree, in which each would delete the pods of the others.
            "cgroupsPerQOS": False,
            "enforceNodeAllocatable": [],
        }
        common = {"kubeconfig": os.environ["KUBECONFIG"], "hostname_override": self.name}
        config = self._write("kubelet.yaml", settings)
        self._start("kubelet", config=config, node_ip=f"10.244.0.1{self._number}", **common)
        self._start("kube-proxy", masquerade_all=True, conntrack_max_per_core=0, **common)

    def _create_volumes(self) -> None:
        here = {
            "matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [self.name]}]
        }
        volumes = []
        for number in range(VOLUMES):
            (path := self._folder / f"{self.name}-volume-{number}").mkdir()
            spec = {
                "capacity": {"storage": "10Gi"},
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": "local",
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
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

    def cut_power(self) -> None:
        """Disconnect the node, so that no connection is closed, and kill all its processes."""
        run("ip", "link", "set", self.name, "down")
        self.stop()


class Cluster(_Machine):
    """Starts the cluster with images of the Docker engine. `kubectl` and `helm` then use it."""

    def __init__(self, folder: Path, *images: str) -> None:
        assert not any(name.startswith(("e", "w")) for _, name in socket.if_nameindex()), (
            "use tools/cluster_test.sh"
        )
        super().__init__(folder)
        lan = f"link add lan up address 02:00:00:00:00:01 type bridge\naddr add {CONTROL_PLANE}/24 dev lan\n"
        run("ip", "-batch", "-", given=f"link set lo up\n{lan}")
        self._start_control_plane()
        self._start_add_ons()
        archive = self._save(images)
        self.nodes = [ClusterNode(folder, number, archive) for number in NODES]
        archive.unlink()
        names = [f"node/{node.name}" for node in self.nodes]
        eventually(lambda: run("kubectl", "wait", "--for=condition=Ready", *names))

    def _start_control_plane(self) -> None:
        token = secrets.token_hex()
        key = self._write("accounts.key", run("openssl", "genrsa"))
        self._start("etcd", data_dir="etcd", unsafe_no_fsync=True)
        self._start(
            "kube-apiserver",
            etcd_servers="http://127.0.0.1:2379",
            advertise_address=CONTROL_PLANE,
            cert_dir=self._folder,
            service_account_issuer="https://kubernetes.default.svc",
            service_account_key_file=key,
            service_account_signing_key_file=key,
            token_auth_file=self._write("tokens", f"{token},admin,admin,system:masters"),
            authorization_mode="RBAC",
            service_cluster_ip_range=SERVICES,
            kubelet_preferred_address_types="InternalIP",
        )
        server = {
            "server": f"https://{CONTROL_PLANE}:6443",
            "certificate-authority": f"{self._folder}/apiserver.crt",
        }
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

    def _start_add_ons(self) -> None:
        plugin = "kubernetes cluster.local {\nkubeconfig kubeconfig test\n}"
        zone = f".:53 {{\nbind {CONTROL_PLANE}\n{plugin}\n}}\n"
        self._start("coredns", conf=self._write("Corefile", zone))
        is_default = {"storageclass.kubernetes.io/is-default-class": "true"}
        storage = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "local", "annotations": is_default},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
        run("kubectl", "create", "--filename=-", given=json.dumps(storage))

    def _save(self, images: tuple[str, ...]) -> Path:
        container = run("docker", "create", images[0]).strip()
        run(
            "docker", "commit", '--change=ENTRYPOINT ["sleep"]', '--change=CMD ["infinity"]', container, PAUSE
        )
        run("docker", "rm", "--volumes", container)
        archive = self._folder / "images.tar"
        run("docker", "save", "--output", archive, *images, PAUSE)
        return archive

    def tag(self, image: str, name: str) -> None:
        """Give an image another name on all nodes."""
        for node in self.nodes:
            node.images("tag", f"docker.io/{image}", name)

    def stop(self) -> None:
        """Kill the nodes and the control plane."""
        for node in self.nodes:
            node.stop()
        super().stop()


def cluster_for_chart(folder: Path, *more_images: str) -> Cluster:
    """Start a cluster with the images of tools/cluster_test.sh, and the restricted Pod Security profile."""
    nats_image = os.environ["MESHFOLD_TEST_NATS_IMAGE"]
    cluster = Cluster(folder, os.environ["MESHFOLD_TEST_IMAGE"], nats_image, *more_images)
    # The releases use the default of the chart.
    if "/" in nats_image:
        cluster.tag(nats_image, f"docker.io/library/{nats_image.rpartition('/')[2]}")
    run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
    return cluster
