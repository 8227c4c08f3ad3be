package choose

// Candidate describes an instance.
type Candidate struct {
	Version                string
	Share, Weight          int // Share is 0 without a split.
	IsPreferred, IsSkipped bool
}

type tier struct {
	version                          string
	hasShare, isPreferred, isSkipped bool
}

// Pool keeps each candidate in one tier, so that a change touches at most two. It isn't safe for concurrent use, but
// its splits are.
type Pool[K comparable, T any] struct {
	tierOf map[K]tier
	tiers  map[tier]*set[K, T]
}

// NewPool returns an empty pool.
func NewPool[K comparable, T any]() *Pool[K, T] {
	return &Pool[K, T]{map[K]tier{}, map[tier]*set[K, T]{}}
}

// Put adds or replaces the candidate with a key. The value is the result of choosing it.
func (p *Pool[K, T]) Put(key K, value T, c Candidate) {
	t, share := tier{isPreferred: c.IsPreferred, isSkipped: c.IsSkipped}, 100
	if c.Share > 0 {
		t.version, t.hasShare, share = c.Version, true, c.Share
	}
	if p.tierOf[key] != t {
		p.Remove(key)
	}
	if p.tiers[t] == nil {
		p.tiers[t] = &set[K, T]{positions: map[K]int{}}
	}
	p.tierOf[key] = t
	p.tiers[t].put(entry[K, T]{key, value, share, c.Weight})
}

// Remove removes the candidate with a key, if there is one.
func (p *Pool[K, T]) Remove(key K) {
	if t, ok := p.tierOf[key]; ok {
		delete(p.tierOf, key)
		p.tiers[t].remove(key)
		if len(p.tiers[t].entries) == 0 {
			delete(p.tiers, t)
		}
	}
}

// Split returns the best candidates, or nil if the pool is empty. A version keeps its share even if none of its
// candidates is preferred. Skipped candidates only count if all are skipped.
func (p *Pool[K, T]) Split() *Split[T] {
	if len(p.tiers) == 0 {
		return nil
	}
	areAllSkipped := true
	for t := range p.tiers {
		areAllSkipped = areAllSkipped && t.isSkipped
	}
	var groups []*Group[T]
	var shares []int
	for t, members := range p.tiers {
		preferred := t
		preferred.isPreferred = true
		if t.isSkipped == areAllSkipped && (t.isPreferred || p.tiers[preferred] == nil) {
			groups, shares = append(groups, members.group()), append(shares, members.entries[0].share)
		}
	}
	return &Split[T]{groups, NewTable(shares)}
}

// Split divides calls among versions. It has a group for each version with a share, and one for all others.
type Split[T any] struct {
	groups []*Group[T]
	shares Table
}

// Group chooses a version, in proportion to the shares.
func (s *Split[T]) Group() *Group[T] {
	if len(s.groups) == 1 {
		return s.groups[0]
	}
	return s.groups[s.shares.Index()]
}
