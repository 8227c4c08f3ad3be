// Package choose makes random choices in constant time and without locks.
package choose

import "hash/maphash"

// random avoids math/rand, whose global source has a lock and a fixed seed before Go 1.20.
func random() uint64 { return maphash.String(maphash.MakeSeed(), "") }

// scale maps 32 random bits to a number below n.
func scale(bits uint32, n int) int { return int(uint64(bits) * uint64(n) >> 32) }

// Below returns a number from 0 to n-1.
func Below(n int) int { return scale(uint32(random()), n) }

// Two returns two different numbers from 0 to n-1. n must be at least 2.
func Two(n int) (int, int) {
	bits := random()
	first, second := scale(uint32(bits), n), scale(uint32(bits>>32), n-1)
	if second >= first {
		second++
	}
	return first, second
}

// Table is an alias table: its columns are equally likely, and each is shared by at most two indexes.
type Table []column

type column struct {
	own   uint32 // The share of the column's own index, out of 2^32.
	alias int32  // The index that has the rest.
}

// NewTable returns the table for some positive weights.
func NewTable(weights []int) Table {
	var height int64
	for _, weight := range weights {
		height += int64(weight)
	}
	table := make(Table, len(weights))
	unplaced := make([]int64, len(weights))
	var light, heavy []int
	for i, weight := range weights {
		table[i].alias = int32(i)
		unplaced[i] = int64(weight) * int64(len(weights))
		if unplaced[i] < height {
			light = append(light, i)
		} else {
			heavy = append(heavy, i)
		}
	}
	for ; len(light) > 0; light = light[1:] {
		i, alias := light[0], heavy[0]
		table[i] = column{uint32(float64(unplaced[i]) / float64(height) * (1 << 32)), int32(alias)}
		unplaced[alias] -= height - unplaced[i]
		if unplaced[alias] < height {
			light, heavy = append(light, alias), heavy[1:]
		}
	}
	return table
}

// Index returns the index of a weight, with a probability in proportion to that weight.
func (t Table) Index() int {
	bits := random()
	i := scale(uint32(bits>>32), len(t))
	if uint32(bits) >= t[i].own {
		return int(t[i].alias)
	}
	return i
}
