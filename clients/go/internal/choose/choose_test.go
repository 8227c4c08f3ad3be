package choose

import (
	"math"
	"math/rand"
	"testing"
)

func TestTableGivesEachWeightItsShare(t *testing.T) {
	seeded := rand.New(rand.NewSource(1))
	for _, count := range []int{1, 2, 3, 100, 10_000} {
		for _, limit := range []int{1, 3, 65535} {
			weights, total := make([]int, count), 0
			for i := range weights {
				weights[i] = 1 + seeded.Intn(limit)
				total += weights[i]
			}
			columns := make([]float64, count)
			for i, column := range NewTable(weights) {
				own := float64(column.own) / (1 << 32)
				columns[i] += own
				columns[column.alias] += 1 - own
			}
			for i, got := range columns {
				if want := float64(weights[i]) * float64(count) / float64(total); math.Abs(got-want) > 1e-6 {
					t.Fatalf("weight %d of %d has %v columns, want %v", i, count, got, want)
				}
			}
		}
	}
}
