#!/bin/sh
# Runs a command in a network namespace of its own, since Ray clusters of several nodes refuse to stay on 127.0.0.1.
set -eu
if ! unshare --net ip link set lo up 2>/dev/null; then
  echo "No network namespace (that takes Linux, iproute2 and root): Ray will listen on this host's address." >&2
  exec "$@"
fi
# For the one test that has to install packages.
export TESTS_OUTER_NETWORK=/proc/$$/ns/net
# Ray finds its address by the default route.
unshare --net sh -ec '
  ip link set lo up
  ip address add 198.51.100.1/32 dev lo
  ip route add default dev lo src 198.51.100.1
  exec "$@"' sh "$@" || exit
