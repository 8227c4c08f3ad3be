package roster

// This file chooses the shared streams that a new one replaces.

import "sort"

type candidate struct {
	stream     *sharedStream
	size       int
	isOutdated bool // Set if the stream has unused watches or a late clock.
}

// chooseAbsorbed returns the streams that a new one of some size takes over. Each at least doubles in size.
func chooseAbsorbed(candidates []candidate, size int) (chosen []candidate) {
	sort.SliceStable(candidates, func(i, j int) bool { return candidates[i].size < candidates[j].size })
	for _, it := range candidates {
		if it.size <= size && size+it.size <= streamSizeMax {
			chosen, size = append(chosen, it), size+it.size
		}
	}
	return chosen
}

// chooseMerged returns streams that fit into one, or nil if replacing them would gain nothing.
func chooseMerged(candidates []candidate) (chosen []candidate) {
	sort.SliceStable(candidates, func(i, j int) bool {
		if candidates[i].isOutdated != candidates[j].isOutdated {
			return candidates[i].isOutdated
		}
		return candidates[i].size < candidates[j].size
	})
	size := 0
	for _, it := range candidates {
		if size == 0 || size+it.size <= streamSizeMax {
			chosen, size = append(chosen, it), size+it.size
		}
	}
	if len(chosen) == 1 && !chosen[0].isOutdated {
		return nil
	}
	return chosen
}
