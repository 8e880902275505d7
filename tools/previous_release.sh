#!/usr/bin/env bash
# Build the previous release from the history of this repository, and print the path of its checkout on stdout.
#
# With --sources, nothing is built. The result is cached in ${XDG_CACHE_HOME:-~/.cache}/meshfold.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
version=0.4.0
commit=c291ec2ae
checkout=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/meshfold/release-$version

if [[ ! -d $checkout ]]; then
    mkdir -p "${checkout%/*}"
    work=$(mktemp -d "$checkout.XXXX")
    git archive "$commit" | tar --extract --directory "$work"
    chmod 755 "$work"
    mv "$work" "$checkout"
fi
if [[ ${1:-} != --sources ]]; then
    env -u ENGINE_PROFILE -u MAKEFLAGS make -C "$checkout" bootstrap >&2
fi
printf '%s\n' "$checkout"
