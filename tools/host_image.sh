#!/usr/bin/env bash
# Create the root file system of the test hosts, Debian 12 with systemd, and print its path on stdout.
#
# Needs root on Debian. The result is cached in ${XDG_CACHE_HOME:-~/.cache}/meshfold.
set -euo pipefail
image=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/meshfold/host-bookworm

if ! hash debootstrap systemd-nspawn mkfs.ext4 ip pgrep 2>/dev/null; then
    { apt-get update --quiet=2 || true; } >&2 # an old list may do
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --quiet=2 --no-install-recommends \
        debootstrap systemd-container e2fsprogs iproute2 procps >&2
fi
if [[ ! -d $image ]]; then
    mkdir -p "${image%/*}"
    work=$(mktemp -d "$image.XXXX")
    debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,python3 bookworm "$work" >&2
    # The Python of the tests may be installed below /root.
    chmod 755 "$work" "$work/root"
    rm -f "$work/etc/hostname"
    mv "$work" "$image"
fi
printf '%s\n' "$image"
