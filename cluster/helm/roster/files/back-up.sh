#!/bin/sh
# Saves a backup in $DIRECTORY, and then deletes all but the newest $KEEP. A failed backup deletes none, and those of
# another cluster move to cluster-ID/ instead. The packages install this script as roster-backup.
set -eu
if ! printf '%s\n' "$KEEP" | grep -Eqx '[1-9][0-9]{0,5}'; then
  echo "KEEP must be a number from 1 to 999999" >&2
  exit 2
fi

# Prints the cluster id in a backup's JSON summary.
cluster_id() { sed -n 's/.*"clusterId": *"\([0-9a-f]*\)".*/\1/p' | grep . || echo unknown; }
cluster_of() { roster snapshot inspect "$1" -o json | cluster_id; }
# A restore keeps the first half of a cluster's id.
lineage() { printf '%.8s' "$1"; }

mkdir -p "$DIRECTORY"
cd "$DIRECTORY"
# A killed job leaves its temporary file behind.
find . -maxdepth 1 -name '.roster-backup-*' -mmin +60 -delete
while file=$(date -u +%Y%m%dT%H%M%SZ).backup && [ -e "$file" ]; do sleep 1; done
summary=$(roster snapshot save "$file" -o json)
echo "saved $file: $summary"
cluster=$(echo "$summary" | cluster_id)

linked=$cluster
if [ -s latest ]; then linked=$(cluster_of latest); fi
if [ "$(lineage "$linked")" = "$(lineage "$cluster")" ]; then ln -sf "$file" latest; fi

printf '%s\n' ????????T??????Z.backup | grep -vxF "$file" | head -n "-$((KEEP - 1))" | while IFS= read -r old; do
  [ "$old" != "$(readlink latest)" ] || continue
  owner=$cluster
  if [ -s "$old" ]; then owner=$(cluster_of "$old"); fi
  if [ "$owner" = "$cluster" ]; then
    rm -v -- "$old"
  else
    mkdir -p "cluster-$owner"
    mv -v -- "$old" "cluster-$owner/"
  fi
done

if [ "$(readlink latest)" != "$file" ]; then
  echo "the cluster $cluster has replaced the cluster $linked without a restore, so $PWD/latest stays with the old" \
    "one: restore that backup, or accept the new cluster with 'rm $PWD/latest'" >&2
  exit 1
fi
