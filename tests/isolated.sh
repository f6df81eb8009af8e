#!/bin/sh
# Runs a command with a network, a process table and a Ray directory of its own.
# Ray clusters of several nodes refuse to stay on 127.0.0.1, and Ray looks for clusters among all processes.
set -eu
if [ "${1:-}" = --inside ]; then
  shift
  # For the one test that has to install packages. This shell stays, also to reap the processes whose parents end.
  export TESTS_OUTER_NETWORK=/proc/$$/ns/net
  # Ray finds its address by the default route.
  unshare --net sh -ec '
    ip link set lo up
    ip address add 198.51.100.1/32 dev lo
    ip route add default dev lo src 198.51.100.1
    exec "$@"' sh "$@" || exit
  exit
fi
if ! unshare --pid --fork --mount-proc --net ip link set lo up 2>/dev/null; then
  echo "No namespaces (they take Linux, iproute2 and root): Ray will listen on this host's address." >&2
  exec "$@"
fi
RAY_TMPDIR=$(mktemp -d -t ray-XXXXXX) exec unshare --pid --fork --kill-child --mount-proc "$0" --inside "$@"
