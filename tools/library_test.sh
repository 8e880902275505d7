#!/usr/bin/env bash
# Test all families of the standard library and of meshfold-media: tools/library_test.sh [ARGUMENTS OF PYTEST]
# It installs Chromium, a Vulkan driver and recordings from Debian, which needs root, and an RTSP server with micromamba.
# Two models come from the Hugging Face Hub.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

packages=(chromium mesa-vulkan-drivers pocketsphinx-testdata)
if ! dpkg --status "${packages[@]}" >/dev/null 2>&1; then
    apt-get update --quiet
    apt-get install --quiet --yes --no-install-recommends "${packages[@]}"
fi
export PATH="$PWD/.venv/bin:$PATH:$PWD/target/mediamtx/bin"
command -v mediamtx >/dev/null || micromamba create --quiet --yes --prefix "$PWD/target/mediamtx" --channel conda-forge mediamtx

.venv/bin/pyright --project library/pyrightconfig.json
.venv/bin/pyright --project library/media
MYPYPATH=library/media/src .venv/bin/mypy library/media/src
.venv/bin/python -m tools.template_page --check-library
.venv/bin/python -m pytest library/tests library/tests_heavy library/media/tests "$@"
