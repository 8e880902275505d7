#!/usr/bin/env bash
# Test the chart on a real Kubernetes with three nodes: tools/cluster_test.sh [ARGUMENTS OF PYTEST]
#
# Needs root on Debian, Go, and micromamba to install Kubernetes into ${XDG_CACHE_HOME:-~/.cache}/meshfold. It builds the image,
# unless MESHFOLD_TEST_IMAGE names one that the Docker engine has. The cluster has no connection to any network.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
programs=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/meshfold/kubernetes

if [[ ! -x $programs/bin/coredns ]]; then
    micromamba create --quiet --yes --prefix "$programs" --channel conda-forge kubernetes=1.34 kubernetes-helm=4 etcd coredns
fi
if [[ ! -x /usr/lib/cni/bridge ]] || ! command -v containerd >/dev/null; then
    apt-get update --quiet=2
    apt-get install --yes --quiet=2 --no-install-recommends containerd containernetworking-plugins conntrack iproute2 iptables
fi
if [[ -z ${MESHFOLD_TEST_IMAGE:-} ]]; then
    [[ -x .venv/bin/python ]] || make bootstrap
    .ci/install-programs "$PWD/target/programs" >&2
    DOCKER_HOST=$(tools/docker.sh start)
    trap 'tools/docker.sh stop' EXIT
    export DOCKER_HOST MESHFOLD_TEST_IMAGE=meshfold-test/node:ci
    tools/image.sh "$MESHFOLD_TEST_IMAGE"
fi
MESHFOLD_TEST_NATS_IMAGE=$(tools/nats_image.sh)
export MESHFOLD_TEST_NATS_IMAGE
# Each file creates a cluster, so it gets namespaces of its own. When their process 1 ends, the kernel removes every process, mount
# and network device of that cluster.
readonly no_tests=5 # pytest's exit code if the arguments select none
result=$no_tests
for file in helm/cluster/test_*.py; do
    code=0
    PATH=$PATH:$programs/bin unshare --net --mount --pid --fork --kill-child --mount-proc \
        bash -c '"$@" & wait $!' init .venv/bin/python -m pytest "$file" -m "not rehearsal" "$@" || code=$?
    if ((code != no_tests && (result == 0 || result == no_tests))); then result=$code; fi
done
exit "$result"
