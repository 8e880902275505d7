#!/usr/bin/env bash
# Give the Docker engine an image of the NATS server for the tests, and print its name on stdout.
#
# It is the official image that the Dockerfile names, if the engine has it or MESHFOLD_TEST_PULL=1 allows to pull it. Otherwise
# it is built from the official Go module, with the same layout: the binary is /nats-server, and there is no shell or library.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
official=$(sed -n 's/^ARG NATS=//p' Dockerfile)
built=meshfold-test/$official

has() { docker image inspect "$1" >/dev/null 2>&1; }

if [[ ${MESHFOLD_TEST_PULL:-} == 1 ]]; then
    docker pull --quiet "$official" >&2
fi
if has "$official"; then
    printf '%s\n' "$official"
    exit
fi
if ! has "$built"; then
    binary=$(tools/build_nats.sh)
    tar --create --owner=0 --group=0 --directory "$(dirname "$binary")" nats-server | docker import \
        --change 'ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/' \
        --change 'ENTRYPOINT ["/nats-server"]' --change 'EXPOSE 4222 6222 8222' - "$built" >/dev/null
fi
printf '%s\n' "$built"
