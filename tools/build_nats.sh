#!/usr/bin/env bash
# Build nats-server for the tests from its official Go module, and print the path of the binary on stdout.
#
# It stands in for the official release where that cannot be downloaded. The version is that of the Dockerfile. Go verifies the
# sources with its checksum database, and downloads a newer toolchain if the module needs one. The binary is cached in
# ${XDG_CACHE_HOME:-~/.cache}/meshfold. The exit code is 3 if Go is not installed.
set -euo pipefail
version=$(sed -n 's/^ARG NATS=nats://p' "$(dirname "${BASH_SOURCE[0]}")/../Dockerfile")
folder=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/meshfold/nats-server-$version

if [[ ! -x $folder/nats-server ]]; then
    if ! command -v go >/dev/null; then
        echo "build_nats: Go was not found on PATH: install Go 1.27 or newer" >&2
        exit 3
    fi
    echo "build_nats: building nats-server $version" >&2
    # The options are those of the official release.
    GOBIN=$folder CGO_ENABLED=0 GOTOOLCHAIN=auto go install -trimpath -ldflags=-w "github.com/nats-io/nats-server/v2@v$version" >&2
fi
printf '%s\n' "$folder/nats-server"
