#!/bin/sh
# Saves a backup in $DIRECTORY, and then deletes all but the newest $KEEP. A failed backup deletes none.
# The packages install this script as roster-backup.
set -eu
if ! printf '%s\n' "$KEEP" | grep -Eqx '[1-9][0-9]{0,5}'; then
  echo "KEEP must be a number from 1 to 999999" >&2
  exit 2
fi
mkdir -p "$DIRECTORY"
cd "$DIRECTORY"
# A killed job leaves its temporary file behind.
find . -maxdepth 1 -name '.roster-backup-*' -mmin +60 -delete
file=$(date -u +%Y%m%dT%H%M%SZ).backup
roster snapshot save "$file"
ln -sf "$file" latest
printf '%s\0' ????????T??????Z.backup | grep -zvxF "$file" | head -z -n "-$((KEEP - 1))" | xargs -0 -r rm -v --
