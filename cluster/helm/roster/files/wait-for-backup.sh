#!/bin/sh
# Holds back the first voter until its backup has been uploaded, unless it has already restored it.
set -eu
trap 'exit 143' TERM
if [ "${POD##*-}" = 0 ] && [ ! -e /var/lib/roster/data/identity ]; then
  echo "waiting for /tmp/roster.backup"
  until [ -e /tmp/roster.backup ]; do sleep 1; done
fi
