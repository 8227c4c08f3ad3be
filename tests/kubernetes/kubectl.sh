#!/bin/bash
# Runs kubectl, but imitates `kubectl exec [-i] POD [-c CONTAINER] -- COMMAND`, which needs a kubelet.
set -eu
[ "$1" = exec ] || exec "$REAL_KUBECTL" "$@"
shift
if [ "$1" = -i ]; then shift; else exec </dev/null; fi
launcher=$LAUNCHERS/$1
if [ "$2" = -c ]; then
  launcher+=.$3
  shift 2
fi
exec sh "$launcher" "${@:3}"
