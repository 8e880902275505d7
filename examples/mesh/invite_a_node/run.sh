#!/usr/bin/env bash
# Create a mesh, invite a node with a one-time token, join it and read a route that it shares. Needs: nats-server on the PATH
set -euo pipefail
folder=$(mktemp -d) port=${1:-4222}
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$folder"' EXIT

# On the hub: create the root key, the issuer, the first voter and the configuration of the NATS server.
meshfold init --state-dir "$folder/hub" --key-file "$folder/root.key" --nats "nats://127.0.0.1:$port" >/dev/null
nats-server -c "$folder/hub/nats-server.conf" -a 127.0.0.1 -p "$port" 2>/dev/null &
until (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do :; done
meshfold node run --state-dir "$folder/hub" --log-level error &
hub="$folder/hub/context.json"
until meshfold status --context "$hub" >/dev/null 2>&1; do :; done
echo "the hub runs"

# The first node that uses the token becomes edge-1, so treat the token like a password.
meshfold node invite edge-1 --for 10m --context "$hub" --out "$folder/token" >/dev/null
meshfold node join --state-dir "$folder/edge-1" --token-file "$folder/token" >/dev/null
echo "edge-1 joined"
meshfold node join --state-dir "$folder/thief" --token-file "$folder/token" || echo "the token works once: exit code $?"

# On edge-1: run the node with the built-in app that shares the machine's CPU and memory metrics.
meshfold node run --state-dir "$folder/edge-1" --app sampler --log-level error &
until meshfold route latest edge-1/host/cpu --context "$hub" >/dev/null 2>&1; do :; done
echo "edge-1/host/cpu is there"
