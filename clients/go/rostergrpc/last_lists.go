package rostergrpc

import (
	"sync"
	"time"
)

const lastListsMax = 1000

// lastLists holds the last list of each service beyond the life of its resolver. grpc-go closes the resolver of an
// idle channel, and builds a new one for the next call, when the cluster may be unavailable. A resolver can't tell
// that from the end of its channel, so the lists that were stored first make room for others.
type lastLists struct {
	mu      sync.Mutex
	entries map[listKey]lastList
	stores  int64
}

// listKey identifies a service. The other fields are the variables that have configured the resolver's own client.
type listKey struct{ endpoints, namespace, service string }

type lastList struct {
	*serverList
	currentAt time.Time // Zero if the age is unknown.
	sequence  int64
}

// load returns a nil serverList if there is none.
func (l *lastLists) load(key listKey) lastList {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.entries[key]
}

func (l *lastLists) store(key listKey, list *serverList, currentAt time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.entries, key)
	// An empty list would only fail the calls that could have waited for a current one.
	if len(list.servers) == 0 {
		return
	}
	if l.entries == nil {
		l.entries = map[listKey]lastList{}
	}
	if len(l.entries) >= lastListsMax {
		delete(l.entries, l.oldest())
	}
	l.stores++
	l.entries[key] = lastList{list, currentAt, l.stores}
}

func (l *lastLists) oldest() (oldest listKey) {
	sequence := l.stores
	for key, entry := range l.entries {
		if entry.sequence <= sequence {
			oldest, sequence = key, entry.sequence
		}
	}
	return oldest
}
