# Functions for running a local cluster. Used by scripts/demo, scripts/up, scripts/bench-compare and
# scripts/test-readme.
#
# cluster_configure DIR [BASE]     assigns directories and ports (starting at BASE, or any free ones) to the nodes; sets
#                                  CLUSTER_DIR, CLUSTER_ENDPOINTS, CLUSTER_CLIENT_ADDRESS[N] and CLUSTER_PEER_ADDRESS[N]
# cluster_start N                  starts node N and stores its process id in CLUSTER_PID[N] and DIR/nN.pid
# cluster_wait NODES...            waits until each of the given nodes serves linearizable reads
# cluster_kill N                   kills node N with SIGKILL
# cluster_unexpected_logs [TEXT…]  prints logged panics, warnings and errors, except lines that contain any TEXT
# cluster_stop                     sends SIGTERM to all nodes and waits for them to exit
#
# Source env.sh and say.sh before this file.

CLUSTER_START_TIMEOUT_S=30
# A node exits within 10 s after SIGTERM.
CLUSTER_STOP_TIMEOUT_S=15
CLUSTER_PID=()
# Callers may override CLUSTER_NODES, CLUSTER_FLAGS and CLUSTER_WRAPPER.
CLUSTER_NODES=3
CLUSTER_FLAGS=()
# setsid keeps Ctrl-C from reaching the nodes, so that the calling script can stop them itself.
CLUSTER_WRAPPER=(setsid)

# free_ports COUNT: prints ports that stay reserved for this script until it exits.
free_ports() { python3 -I "$ROSTER_ROOT/tests/prove/ports.py" "$1" $$; }

cluster_configure() {
  CLUSTER_DIR=$1
  local base=${2:-} ports node
  if [ -n "$base" ]; then
    mapfile -t ports < <(seq "$base" $((base + CLUSTER_NODES - 1)); seq $((base + 100)) $((base + CLUSTER_NODES + 99)))
  else
    read -r -a ports <<<"$(free_ports $((2 * CLUSTER_NODES)))"
  fi
  CLUSTER_CLIENT_ADDRESS=('') CLUSTER_PEER_ADDRESS=('') CLUSTER_INITIAL='' CLUSTER_ENDPOINTS=''
  for node in $(seq "$CLUSTER_NODES"); do
    CLUSTER_CLIENT_ADDRESS[node]=127.0.0.1:${ports[node - 1]}
    CLUSTER_PEER_ADDRESS[node]=127.0.0.1:${ports[CLUSTER_NODES + node - 1]}
    CLUSTER_INITIAL+=${CLUSTER_INITIAL:+,}n$node=${CLUSTER_PEER_ADDRESS[node]}
    CLUSTER_ENDPOINTS+=${CLUSTER_ENDPOINTS:+,}${CLUSTER_CLIENT_ADDRESS[node]}
  done
  mkdir -p "$CLUSTER_DIR"
}

cluster_start() {
  local node=$1
  "${CLUSTER_WRAPPER[@]}" "$ROSTER_BIN" server --name "n$node" --data-dir "$CLUSTER_DIR/n$node" \
    --client-addr "${CLUSTER_CLIENT_ADDRESS[node]}" --peer-addr "${CLUSTER_PEER_ADDRESS[node]}" \
    --initial-cluster "$CLUSTER_INITIAL" "${CLUSTER_FLAGS[@]}" >>"$CLUSTER_DIR/n$node.log" 2>&1 </dev/null &
  CLUSTER_PID[node]=$!
  echo $! >"$CLUSTER_DIR/n$node.pid"
}

cluster_wait() {
  local node deadline=$((SECONDS + CLUSTER_START_TIMEOUT_S))
  for node in "$@"; do
    until "$ROSTER_BIN" health --ready --endpoints "${CLUSTER_CLIENT_ADDRESS[node]}" --timeout 2s >/dev/null 2>&1; do
      if ! kill -0 "${CLUSTER_PID[node]}" 2>/dev/null; then
        say_error "node n$node has exited; last lines of its log:"
        tail -n 5 "$CLUSTER_DIR/n$node.log" >&2
        return 1
      fi
      if [ $SECONDS -ge $deadline ]; then
        say_error "node n$node wasn't ready within $CLUSTER_START_TIMEOUT_S s; last lines of its log:"
        tail -n 5 "$CLUSTER_DIR/n$node.log" >&2
        return 1
      fi
      sleep 0.1
    done
  done
}

cluster_kill() {
  # Without the redirection, bash would print a message about the killed process.
  {
    kill -9 "${CLUSTER_PID[$1]}"
    wait "${CLUSTER_PID[$1]}" || true
  } 2>/dev/null
  unset "CLUSTER_PID[$1]"
}

cluster_unexpected_logs() {
  local expected=() text
  for text; do expected+=(-e "$text"); done
  # grep exits with 1 if nothing matches, which isn't an error here.
  { grep -E '^[^ ]+ +(WARN|ERROR) |panicked at' "$CLUSTER_DIR"/n*.log || true; } |
    if [ $# -eq 0 ]; then cat; else grep -vF "${expected[@]}" || true; fi
}

cluster_stop() {
  local node pid deadline
  for node in "${!CLUSTER_PID[@]}"; do
    kill -TERM "${CLUSTER_PID[node]}" 2>/dev/null || true
  done
  deadline=$((SECONDS + CLUSTER_STOP_TIMEOUT_S))
  for node in "${!CLUSTER_PID[@]}"; do
    pid=${CLUSTER_PID[node]}
    while kill -0 "$pid" 2>/dev/null; do
      if [ $SECONDS -ge $deadline ]; then
        say_error "node n$node didn't exit within $CLUSTER_STOP_TIMEOUT_S s of SIGTERM; killing it"
        kill -9 "$pid" 2>/dev/null || true
        break
      fi
      sleep 0.05
    done
    wait "$pid" 2>/dev/null || true
  done
  CLUSTER_PID=()
}

# cluster_leader: prints the name of the leader, or nothing if there is none.
cluster_leader() {
  "$ROSTER_BIN" cluster status -o json --endpoints "$CLUSTER_ENDPOINTS" 2>/dev/null | python3 "$ROSTER_ROOT/scripts/lib/leader.py"
}
