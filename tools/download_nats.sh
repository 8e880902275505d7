#!/usr/bin/env bash
# Download the official release of nats-server for Linux, and verify it: tools/download_nats.sh FOLDER [VERSION]
#
# Writes FOLDER/nats-server, for the architecture of this machine. The default version is that of the Dockerfile. The archive
# must match the file SHA256SUMS that is published with the release; otherwise nothing is written, and the exit code is 1.
# NATS_RELEASES names a mirror of the releases.
set -euo pipefail
folder=${1:?usage: tools/download_nats.sh FOLDER [VERSION]}
version=${2:-$(sed -n 's/^ARG NATS=nats://p' "$(dirname "${BASH_SOURCE[0]}")/../Dockerfile")}
release=${NATS_RELEASES:-https://github.com/nats-io/nats-server/releases/download}/v${version#v}

fail() {
    echo "download_nats: $1" >&2
    exit 1
}

case $(uname -m) in
    x86_64) architecture=amd64 ;;
    aarch64 | arm64) architecture=arm64 ;;
    *) fail "the architecture $(uname -m) is not supported: download the archive from $release yourself" ;;
esac
name=nats-server-v${version#v}-linux-$architecture
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

for file in SHA256SUMS "$name.tar.gz"; do
    curl --fail --silent --show-error --location --output "$work/$file" "$release/$file" \
        || fail "cannot download $release/$file: check the version and the network"
done
expected=$(awk -v file="$name.tar.gz" '$2 == file { print $1 }' "$work/SHA256SUMS")
actual=$(sha256sum <"$work/$name.tar.gz" | cut -d ' ' -f 1)
[[ $actual == "$expected" ]] \
    || fail "$name.tar.gz has the checksum $actual, but SHA256SUMS lists ${expected:-none}: try again, or use another mirror"
tar --extract --gzip --file "$work/$name.tar.gz" --directory "$work" "$name/nats-server"
install -D "$work/$name/nats-server" "$folder/nats-server"
echo "$folder/nats-server: verified $name.tar.gz, SHA-256 $actual"
