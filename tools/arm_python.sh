#!/usr/bin/env bash
# Cross-build the aarch64 wheel, install it into an emulated Python, and print the path of that Python on stdout.
#
# Needs root on Debian, rustup, micromamba, and uv (`make bootstrap`). Python and the build are cached in ${XDG_CACHE_HOME:-~/.cache}/meshfold.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
exec 3>&1 >&2
cache=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/meshfold/arm
target=aarch64-unknown-linux-gnu
uv=${UV:-uv}
version=$(<.python-version)
python=$cache/python-$version

if ! hash aarch64-linux-gnu-gcc qemu-aarch64-static 2>/dev/null; then
    apt-get update --quiet=2 || true # an old list may do
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --quiet=2 --no-install-recommends \
        gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user-static
fi
rustup target add "$target"
[[ -x $python/bin/python$version ]] || micromamba create --quiet --yes --channel conda-forge --prefix "$python" --platform linux-aarch64 \
    "python=$version" "python_abi=*=*_cp${version/./}" libstdcxx

rm -rf "$cache/engine"
CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
    "$uv" tool run 'maturin<2' build --release --locked --strip --manifest-path native/Cargo.toml --compatibility linux \
    --target "$target" --target-dir "$cache/target" --out "$cache/engine"
ENGINE_WHEEL=$(echo "$cache"/engine/*.whl) "$uv" build --wheel --clear --out-dir "$cache/dist"
"$uv" pip install --reinstall --no-sources --compile-bytecode --python-version "$version" --python-platform aarch64-manylinux_2_36 \
    --target "$python/lib/python$version/site-packages" "$cache"/dist/*.whl 'meshfold[arrow,modbus]'

# Call the dynamic linker, because qemu's option -L also redirects "/". Python's libstdc++ must precede Debian's older one.
libraries=/usr/aarch64-linux-gnu/lib
printf '#!/bin/bash\nexec qemu-aarch64-static %q --library-path %q %q "$@"\n' "$libraries/ld-linux-aarch64.so.1" \
    "$python/lib:$libraries" "$python/bin/python$version" >"$cache/emulated-python"
chmod +x "$cache/emulated-python"
printf '%s\n' "$cache/emulated-python" >&3
