#!/usr/bin/env bash
# A ship is offline most of the day. When it connects, the harbour gets every reading, and both can prove it. Needs: nats-server on the PATH
set -euo pipefail
here=$(dirname "$0") folder=$(mktemp -d) port=${1:-4333}
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$folder"' EXIT
at() { MESHFOLD_CONTEXT="$folder/$1/context.json" "${@:2}"; }

# Two meshes, each with its own server, voter and root key.
python "$here/meshes.py" "$folder" &
until [ -e "$folder/ready" ]; do kill -0 $!; sleep 0.1; done

cat >"$folder/harbour.toml" <<RULES
[links.ships]
sites = ["ship*"]
relay = "nats://127.0.0.1:$port"
offline_max = "2d"
RULES
cat >"$folder/ship.toml" <<RULES
[links.harbour]
sends = ["engine/>"]
budget = "20MB/day"
offline_max = "2d"
RULES
for site in harbour ship; do at $site meshfold rules apply "$folder/$site.toml" >/dev/null; done
at harbour meshfold link invite ships --out "$folder/token" >/dev/null
at ship meshfold link join --token-file "$folder/token" >/dev/null
for site in harbour ship; do meshfold link run --context "$folder/$site/context.json" 2>/dev/null & done

# At sea there is no relay. The engine does not notice.
at ship python "$here/fuel.py" measure
until [[ $(at ship meshfold link ls) == *"1,380 backlog"* ]]; do sleep 1; done
at ship meshfold link show harbour | grep engine/

echo "the ship connects"
nats-server -a 127.0.0.1 -p "$port" 2>/dev/null &
at harbour python "$here/fuel.py" report
until at ship meshfold link verify >"$folder/proof"; do sleep 1; done
cat "$folder/proof"
