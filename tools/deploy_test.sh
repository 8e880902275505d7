#!/usr/bin/env bash
# Run the tests of `make test-deploy`: tools/deploy_test.sh [ARGUMENTS OF PYTEST]
#
# Builds Jaeger, nats-server and the image, runs the tests with the marker `deploy`, and then the chart on a real Kubernetes. Needs Go,
# micromamba, and root on Debian. A Docker engine is started if none runs, and stopped at the end.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# A test that lacks a program must fail here, not be skipped.
export CI=true

programs=$(mktemp -d)
trap 'tools/docker.sh stop; rm -rf "$programs"' EXIT
# The example of a whole plant needs PostgreSQL, which runs as another user.
chmod 755 "$programs"
.ci/install-programs "$programs" >&2
export PATH="$PATH:$programs"
DOCKER_HOST=$(tools/docker.sh start)
MESHFOLD_TEST_JAEGER=$(tools/build_jaeger.sh)
export DOCKER_HOST MESHFOLD_TEST_JAEGER MESHFOLD_TEST_IMAGE=meshfold-test/node:ci
MESHFOLD_TEST_NATS_IMAGE=$(tools/nats_image.sh)
export MESHFOLD_TEST_NATS_IMAGE
tools/image.sh "$MESHFOLD_TEST_IMAGE"

echo "test-deploy: hosts, NATS servers, the image, containers and Jaeger" >&2
.venv/bin/python -m pytest -m deploy "$@"
echo "test-deploy: Kubernetes" >&2
tools/cluster_test.sh
