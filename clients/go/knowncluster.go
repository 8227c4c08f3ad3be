package roster

import (
	"sync"
	"time"
)

const (
	// Connections follow their host names for this long after an unrelated cluster has responded. No further error
	// will show that it is the wrong one, so this must outlast the caches of DNS.
	doubtDuration = 10 * time.Minute
	// A restored cluster keeps this many digits of its id.
	lineageDigits = 8
)

// knownCluster is the cluster that a client expects behind its host names. Without an answer from DNS, the client
// uses an old address, which may belong to another cluster by now. But a cluster can also be replaced, so the client
// gives way once DNS has answered after a mismatch.
type knownCluster struct {
	mu         sync.Mutex
	id         string
	changedAt  time.Time
	mismatchAt time.Time // The first mismatch since the last response.
}

func lineage(clusterID string) string { return clusterID[:lesser(len(clusterID), lineageDigits)] }

func (k *knownCluster) isInDoubt() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return since(k.changedAt) < doubtDuration
}

func (k *knownCluster) onResponse(response *envelope) {
	// The header of a remote datacenter's instances names that cluster.
	if response.Header.ClusterID == "" || response.Datacenter != "" {
		return
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.id != "" && lineage(k.id) != lineage(response.Header.ClusterID) {
		k.changedAt = now()
	}
	k.id, k.mismatchAt = response.Header.ClusterID, time.Time{}
}

func (k *knownCluster) onMismatch() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.mismatchAt = orDefault(k.mismatchAt, now())
}

// expectedAt returns the id of the cluster that a name must lead to, or "" if any will do.
func (k *knownCluster) expectedAt(name resolution) string {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !k.mismatchAt.IsZero() && name.hasAnsweredSince(k.mismatchAt) {
		return ""
	}
	return k.id
}
