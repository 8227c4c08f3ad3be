package choose

// Candidate describes a usable instance.
type Candidate struct {
	Version       string
	Share, Weight int // Share is 0 without a split.
	IsPreferred   bool
}

// Group holds the best candidates of one version of a split, or of all that have no share.
type Group struct {
	Indexes []int
	weights Table
}

// Index returns the index of a candidate, in proportion to the weights.
func (g *Group) Index() int { return g.Indexes[g.weights.Index()] }

// Split divides calls among versions.
type Split struct {
	groups []Group
	shares Table
}

// NewSplit groups the candidates. A version keeps its share even if none of its candidates is preferred.
func NewSplit(candidates []Candidate) Split {
	type version struct {
		name     string
		hasShare bool
	}
	members := map[version][]int{}
	for i, c := range candidates {
		key := version{}
		if c.Share > 0 {
			key = version{c.Version, true}
		}
		members[key] = append(members[key], i)
	}
	var split Split
	var shares []int
	for key, indexes := range members {
		share := 100
		if key.hasShare {
			share = candidates[indexes[0]].Share
		}
		split.groups, shares = append(split.groups, newGroup(candidates, indexes)), append(shares, share)
	}
	split.shares = NewTable(shares)
	return split
}

func newGroup(candidates []Candidate, indexes []int) Group {
	var best, weights []int
	for _, i := range indexes {
		if candidates[i].IsPreferred {
			best = append(best, i)
		}
	}
	if best == nil {
		best = indexes
	}
	for _, i := range best {
		weights = append(weights, candidates[i].Weight)
	}
	return Group{best, NewTable(weights)}
}

// Group chooses a version, in proportion to the shares. There must be a candidate.
func (s Split) Group() *Group {
	if len(s.groups) == 1 {
		return &s.groups[0]
	}
	return &s.groups[s.shares.Index()]
}
