#!/usr/bin/env bash
# A Docker engine for the container tests: export DOCKER_HOST=$(tools/docker.sh start); later tools/docker.sh stop.
#
#   start   find a running engine, or start one with a folder of its own. It installs nothing. Prints only the address of
#           the engine on stdout. If there is no engine, the reason is printed on stderr, and the exit code is 3.
#   stop    stop the engine that `start` started, and its containers. Images are kept for the next start.
#   purge   stop, and remove the folder.
#
# The folder is $MESHFOLD_TEST_DOCKER_DIR. The default is meshfold-docker in the folder for temporary files.
set -euo pipefail

folder=${MESHFOLD_TEST_DOCKER_DIR:-${TMPDIR:-/tmp}/meshfold-docker}
socket=$folder/docker.sock
address_chars_max=107 # of a Unix socket's path; containerd's is the longest in the folder
wait_tries_max=240

answers() { docker --host "$1" version >/dev/null 2>&1; }

refuse() {
    printf 'docker: %s\n' "$1" >&2
    exit 3
}

# Print the process id of the daemon that `start` started. Check its command line, because another process may have the id now.
ours() {
    local pid
    pid=$(cat "$folder/pid" 2>/dev/null) || return 1
    if [[ -n $pid ]] && tr '\0' ' ' <"/proc/$pid/cmdline" 2>/dev/null | grep -qF -- "--pidfile $folder/pid"; then
        printf '%s\n' "$pid"
    else
        return 1
    fi
}

start() {
    local default=${DOCKER_HOST:-unix:///var/run/docker.sock}
    if command -v docker >/dev/null; then
        for address in "$default" "unix://$socket"; do
            if answers "$address"; then
                printf '%s\n' "$address"
                return
            fi
        done
    fi
    [[ $(uname -s) == Linux ]] || refuse "no engine answers at $default: start Docker"
    ((EUID == 0)) || refuse "no engine answers at $default, and only root can start one"
    ((${#folder} + 40 <= address_chars_max)) || refuse "$folder is too long a path for sockets: set MESHFOLD_TEST_DOCKER_DIR"
    command -v dockerd >/dev/null || refuse "no engine answers at $default, and dockerd is not installed: install Docker, or run .ci/install-programs"
    mkdir -p "$folder"
    # These options also work inside a container: do not lower OOM scores, let the engine choose its storage driver, and use
    # cgroups without systemd.
    setsid dockerd --host "unix://$socket" --data-root "$folder/data" --exec-root "$folder/exec" \
        --pidfile "$folder/pid" --oom-score-adjust 0 --exec-opt native.cgroupdriver=cgroupfs \
        >"$folder/log" 2>&1 </dev/null &
    local child=$! tries
    for ((tries = 0; tries < wait_tries_max; tries++)); do
        if answers "unix://$socket"; then
            printf 'unix://%s\n' "$socket"
            return
        fi
        kill -0 "$child" 2>/dev/null || break
        sleep 0.25
    done
    kill "$child" 2>/dev/null || true
    tail -n 5 "$folder/log" >&2
    refuse "dockerd does not start; its log is $folder/log"
}

stop() {
    local pid tries
    if pid=$(ours); then
        kill "$pid"
        for ((tries = 0; tries < wait_tries_max; tries++)); do
            kill -0 "$pid" 2>/dev/null || return 0
            sleep 0.25
        done
        echo "docker: dockerd did not stop after SIGTERM; its process id is $pid" >&2
        return 1
    fi
}

# Unmount what the engine left mounted in the folder. Otherwise the folder cannot be removed.
release() {
    local place
    while read -r place; do
        umount --lazy "$place"
    done < <(awk -v folder="$folder/" 'index($2, folder) == 1 { print $2 }' /proc/mounts | sort --reverse)
}

case ${1:-} in
    start) start ;;
    stop) stop ;;
    purge)
        stop
        release
        rm -rf "$folder"
        ;;
    *)
        sed -n '2,9s/^# \{0,1\}//p' "$0" >&2
        exit 2
        ;;
esac
