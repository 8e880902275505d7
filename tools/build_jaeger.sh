#!/usr/bin/env bash
# Build Jaeger 2 for the tests from its Go module, and print the path of the binary on stdout.
#
# tools/jaeger/ pins the version and the checksums. The binary is cached in ${XDG_CACHE_HOME:-~/.cache}/meshfold, so only the
# first run takes minutes. Simultaneous runs wait for each other. The exit code is 3 if Go is not installed.
set -euo pipefail
source_folder=$(cd "$(dirname "${BASH_SOURCE[0]}")/jaeger" && pwd)

version=$(sed -n 's#^require github.com/jaegertracing/jaeger v##p' "$source_folder/go.mod")
cache=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/meshfold
binary=$cache/jaeger-$version-$(cat "$source_folder"/go.{mod,sum} | sha256sum | cut -c1-8)
wait_s_max=1200

mkdir -p "$cache"
exec 9>"$cache/jaeger.lock"
flock -w "$wait_s_max" 9
if [[ ! -x $binary ]]; then
    if ! command -v go >/dev/null; then
        echo "build_jaeger: Go was not found on PATH: install Go 1.27 or newer" >&2
        exit 3
    fi
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    cp "$source_folder"/go.{mod,sum} "$work"
    echo "build_jaeger: building Jaeger 2 from its module $version, which takes a few minutes the first time" >&2
    # Without cgo, the binary needs no system libraries. `go install` does not work, because the module replaces a dependency.
    # The tests need no fast Jaeger, so it is not optimized. The module does not contain the web pages, only the query API.
    (
        cd "$work"
        CGO_ENABLED=0 GOTOOLCHAIN=local GOFLAGS='-mod=mod -buildvcs=false -trimpath' \
            go build -gcflags='all=-N -l -dwarf=false' -ldflags='-s -w' -o jaeger github.com/jaegertracing/jaeger/cmd/jaeger >&2
        if ! cmp -s go.sum "$source_folder/go.sum"; then
            echo "build_jaeger: the downloaded sources do not match tools/jaeger/go.sum" >&2
            exit 1
        fi
    )
    mv "$work/jaeger" "$binary.new"
    mv "$binary.new" "$binary"
fi
printf '%s\n' "$binary"
