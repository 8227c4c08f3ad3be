package choose

import (
	"math"
	"math/rand"
	"testing"
)

func (t Table) chances() []float64 {
	chances := make([]float64, len(t))
	for i, column := range t {
		own := float64(column.own) / (1 << 32)
		chances[i] += own / float64(len(t))
		chances[column.alias] += (1 - own) / float64(len(t))
	}
	return chances
}

// chancesOf returns the probability with which a weighted choice returns each value.
func chancesOf(t *testing.T, split *Split[int]) map[int]float64 {
	chances := map[int]float64{}
	if split == nil {
		return chances
	}
	for i, ofGroup := range split.shares.chances() {
		group, position := split.groups[i], 0
		for j, ofBlock := range group.weights.chances() {
			for _, ofValue := range group.blocks[j].weights.chances() {
				chances[*group.At(position)] += ofGroup * ofBlock * ofValue
				position++
			}
		}
		if position != group.Len() {
			t.Fatalf("a group of %d has the length %d", position, group.Len())
		}
	}
	return chances
}

// prefer returns the candidates that meet a condition, or all if none does.
func prefer(all map[int]Candidate, condition func(Candidate) bool) map[int]Candidate {
	preferred := map[int]Candidate{}
	for key, c := range all {
		if condition(c) {
			preferred[key] = c
		}
	}
	if len(preferred) == 0 {
		return all
	}
	return preferred
}

// chancesFromScratch takes each share for a version of its own.
func chancesFromScratch(all map[int]Candidate) map[int]float64 {
	versions, shareSum := map[int]map[int]Candidate{}, 0
	for key, c := range prefer(all, func(c Candidate) bool { return !c.IsSkipped }) {
		share := c.Share
		if share == 0 {
			share = 100
		}
		if versions[share] == nil {
			versions[share] = map[int]Candidate{}
			shareSum += share
		}
		versions[share][key] = c
	}
	chances := map[int]float64{}
	for share, members := range versions {
		best, weightSum := prefer(members, func(c Candidate) bool { return c.IsPreferred }), 0
		for _, c := range best {
			weightSum += c.Weight
		}
		for key, c := range best {
			chances[key] = float64(share) / float64(shareSum) * float64(c.Weight) / float64(weightSum)
		}
	}
	return chances
}

func checkChances(t *testing.T, split *Split[int], want map[int]float64) {
	t.Helper()
	got := chancesOf(t, split)
	if len(got) != len(want) {
		t.Fatalf("%d candidates, want %d", len(got), len(want))
	}
	for key := range want {
		if math.Abs(got[key]-want[key]) > 1e-8 {
			t.Fatalf("candidate %d has the chance %v, want %v", key, got[key], want[key])
		}
	}
}

func randomCandidate(seeded *rand.Rand) Candidate {
	c := []Candidate{{Version: "a"}, {Version: "b"}, {Version: "a", Share: 30}, {Version: "b", Share: 70}}[seeded.Intn(4)]
	c.Weight, c.IsPreferred, c.IsSkipped = 1+seeded.Intn(1000), seeded.Intn(4) == 0, seeded.Intn(4) == 0
	return c
}

func TestChangedPoolEqualsOneFromScratch(t *testing.T) {
	seeded := rand.New(rand.NewSource(1))
	for _, count := range []int{2, 10, 24 * blockSize} {
		pool, all := NewPool[int, int](), map[int]Candidate{}
		previous, wantPrevious := pool.Split(), map[int]float64{}
		for step := 0; step < 300; step++ {
			// The pool grows and shrinks in turn, so that blocks come and go.
			removalPercent := []int{10, 90}[step/50%2]
			for i := seeded.Intn(2 + count/16); i >= 0; i-- {
				if key := seeded.Intn(count); seeded.Intn(100) < removalPercent {
					delete(all, key)
					pool.Remove(key)
				} else {
					all[key] = randomCandidate(seeded)
					pool.Put(key, key, all[key])
				}
			}
			split, want := pool.Split(), chancesFromScratch(all)
			checkChances(t, split, want)
			checkChances(t, previous, wantPrevious)
			previous, wantPrevious = split, want
		}
	}
}

func TestDrawFollowsTheWeightsAcrossBlocks(t *testing.T) {
	const count, draws = 3 * blockSize, 20_000
	pool := NewPool[int, int]()
	for key := 0; key < count; key++ {
		pool.Put(key, key, Candidate{Weight: 1})
	}
	pool.Put(count-1, count-1, Candidate{Weight: count - 1})
	group, heavy := pool.Split().Group(), 0
	for i := 0; i < draws; i++ {
		if *group.Draw() == count-1 {
			heavy++
		}
	}
	// The margin is 14 standard deviations, so no seed is needed.
	if heavy < draws/2-1000 || heavy > draws/2+1000 {
		t.Errorf("half of the weight has %d of %d draws", heavy, draws)
	}
}
