#!/usr/bin/env bash
# Build the image of a node for the container tests: tools/image.sh TAG
#
# Uses the base images of the Dockerfile if the engine has them, or if MESHFOLD_TEST_PULL=1 allows to pull them. Otherwise it
# first creates two base images from Debian packages (with debootstrap, which needs root), conda-forge's Python (with micromamba) and the
# Rust toolchain of this machine. The engine keeps them as meshfold-test/base and meshfold-test/builder. tools/nats_image.sh provides the image with nats-server.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
tag=${1:?usage: tools/image.sh TAG}
export DOCKER_BUILDKIT=0 # BuildKit needs a client plugin that may be missing; the warning about this is removed below
export PATH="$PATH:${HOME:-/root}/.cargo/bin"
python=$(<.python-version)
base=meshfold-test/base:$python
builder=meshfold-test/builder:$(rustc --version | cut -d " " -f 2)
certificates=/etc/ssl/certs/ca-certificates.crt

has() { docker image inspect "$1" >/dev/null 2>&1; }
default_of() { sed -n "s/^ARG $1=//p" Dockerfile; }

# Import a base image. It trusts the CA certificates of this machine, so that downloads also work behind a TLS proxy.
import() {
    tar -C "$rootfs" --exclude=./var/cache/apt/archives/*.deb --exclude=./var/lib/apt/lists/* -c . \
        | docker import --change "ENV PIP_CERT=$certificates SSL_CERT_FILE=$certificates" "${@:2}" - "$1" >/dev/null
}

make_bases() {
    local sysroot
    if ! command -v debootstrap >/dev/null; then
        { apt-get update --quiet=2 || true; } >&2 # an old list may do
        DEBIAN_FRONTEND=noninteractive apt-get install --yes --quiet=2 --no-install-recommends debootstrap >&2
    fi
    rootfs=$(mktemp -d)
    trap 'rm -rf "$rootfs"' EXIT
    echo "image: making $base" >&2
    debootstrap --variant=minbase --include=ca-certificates bookworm "$rootfs" >"$rootfs.log" \
        || { tail -n 20 "$rootfs.log" >&2; exit 1; }
    rm -f "$rootfs.log"
    if [[ -f $certificates ]]; then cp "$certificates" "$rootfs$certificates"; fi
    micromamba create --quiet --yes --channel conda-forge --always-copy --prefix "$rootfs/opt/python" --relocate-prefix /opt/python \
        "python=$python" "python_abi=*=*_cp${python/./}" >&2
    ln -s /opt/python/bin/python3 "$rootfs/usr/local/bin/"
    import "$base"
    rm -r "$rootfs/opt/python" "$rootfs/usr/local/bin/python3"
    echo "image: making $builder" >&2
    chroot "$rootfs" env DEBIAN_FRONTEND=noninteractive \
        apt-get install --yes --quiet=2 --no-install-recommends gcc libc6-dev >/dev/null
    sysroot=$(rustc --print sysroot)
    mkdir -p "$rootfs/opt/rust"
    cp -a "$sysroot/bin" "$sysroot/lib" "$rootfs/opt/rust/"
    import "$builder" --change "ENV PATH=/opt/rust/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
}

bases=()
if [[ ${MESHFOLD_TEST_PULL:-} != 1 ]] && ! { has "$(default_of BASE)" && has "$(default_of BUILDER)"; }; then
    if ! { has "$base" && has "$builder"; }; then make_bases; fi
    bases=(--build-arg "BASE=$base" --build-arg "BUILDER=$builder")
fi
nats=$(tools/nats_image.sh)
echo "image: building $tag" >&2
# Use the network of this machine, so that the build can reach the same package registries.
docker build --network host "${bases[@]}" --build-arg "NATS=$nats" --label meshfold.test=image --tag "$tag" . \
    2> >(sed '/^DEPRECATED: The legacy builder/,/^$/d' >&2)
