package roster

import "sort"

// changes holds the new record for each id that has changed, or nil for one that has been removed.
type changes map[string]*Instance

// orderedList holds instances in the order of their ids. It only merges changes when it is read.
type orderedList struct {
	merged  []*Instance // Replaced and never changed, because readers share it.
	pending changes
}

func (l *orderedList) apply(step changes) {
	if l.pending == nil {
		l.pending = make(changes, len(step))
	}
	for id, instance := range step {
		l.pending[id] = instance
	}
	// Removed ids must not pile up in a program that only picks.
	if len(l.pending) > len(l.merged) {
		l.merge()
	}
}

func (l *orderedList) read() []*Instance {
	if len(l.pending) > 0 || l.merged == nil {
		l.merge()
	}
	return l.merged
}

func (l *orderedList) merge() {
	rest := l.merged
	merged := make([]*Instance, 0, len(rest)+len(l.pending))
	for _, id := range sortedKeys(l.pending) {
		end := sort.Search(len(rest), func(i int) bool { return rest[i].ID >= id })
		merged, rest = append(merged, rest[:end]...), rest[end:]
		if len(rest) > 0 && rest[0].ID == id {
			rest = rest[1:]
		}
		if instance := l.pending[id]; instance != nil {
			merged = append(merged, instance)
		}
	}
	l.merged, l.pending = append(merged, rest...), nil
}
