package choose

// blockSize is the number of values that a change copies. It also visits one pointer and one weight for each block.
const blockSize = 128

type block[T any] struct {
	values  []T
	weights Table
	weight  int
}

// Group is an immutable copy of a set. It shares the blocks that haven't changed with the previous copy.
type Group[T any] struct {
	blocks  []*block[T]
	weights Table
	size    int
}

// Len returns the number of values, which is at least 1.
func (g *Group[T]) Len() int { return g.size }

// At returns the value at a position below Len. The caller must not change it.
func (g *Group[T]) At(position int) *T {
	return &g.blocks[uint(position)/blockSize].values[uint(position)%blockSize]
}

// Draw returns a random value, in proportion to the weights. The caller must not change it.
func (g *Group[T]) Draw() *T {
	b := g.blocks[0]
	if len(g.blocks) > 1 {
		b = g.blocks[g.weights.Index()]
	}
	return &b.values[b.weights.Index()]
}

type entry[K comparable, T any] struct {
	key           K
	value         T
	share, weight int
}

// set holds an entry for each key. An entry only changes its position to fill the gap of a removed one.
type set[K comparable, T any] struct {
	positions map[K]int
	entries   []entry[K, T]
	blocks    []*block[T] // A block is nil if it has changed.
	latest    *Group[T]   // Nil if any block has changed.
}

func (s *set[K, T]) put(e entry[K, T]) {
	position, ok := s.positions[e.key]
	if !ok {
		position = len(s.entries)
		s.entries = append(s.entries, e)
		if position%blockSize == 0 {
			s.blocks = append(s.blocks, nil)
		}
	}
	s.positions[e.key] = position
	s.write(position, e)
}

func (s *set[K, T]) remove(key K) {
	position, last := s.positions[key], len(s.entries)-1
	s.positions[s.entries[last].key] = position
	delete(s.positions, key)
	s.write(position, s.entries[last])
	s.write(last, entry[K, T]{})
	s.entries, s.blocks = s.entries[:last], s.blocks[:(last+blockSize-1)/blockSize]
}

func (s *set[K, T]) write(position int, e entry[K, T]) {
	s.entries[position], s.blocks[position/blockSize], s.latest = e, nil, nil
}

func (s *set[K, T]) group() *Group[T] {
	if s.latest == nil {
		weights := make([]int, len(s.blocks))
		for i := range s.blocks {
			if s.blocks[i] == nil {
				s.blocks[i] = s.newBlock(i)
			}
			weights[i] = s.blocks[i].weight
		}
		s.latest = &Group[T]{append([]*block[T](nil), s.blocks...), NewTable(weights), len(s.entries)}
	}
	return s.latest
}

func (s *set[K, T]) newBlock(number int) *block[T] {
	entries := s.entries[number*blockSize:]
	if len(entries) > blockSize {
		entries = entries[:blockSize]
	}
	b := &block[T]{values: make([]T, len(entries))}
	weights := make([]int, len(entries))
	for i, e := range entries {
		b.values[i], weights[i] = e.value, e.weight
		b.weight += e.weight
	}
	b.weights = NewTable(weights)
	return b
}
