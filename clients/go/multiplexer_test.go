package roster

import (
	"fmt"
	"testing"
	"time"
)

func message(kind string, revision int64) *event {
	if revision == 0 {
		return &event{Kind: kind, More: true}
	}
	return &event{Kind: kind, Position: &position{"c", revision}}
}

// addStream gives the subscription a watch on a stream without a connection.
func addStream(m *multiplexer, sub *subscription) *sharedStream {
	s, _ := newSharedStream(m, []*subscription{sub})
	s.cancel = func() {}
	m.streams = append(m.streams, s)
	return s
}

func TestHandOverSkipsAndRepeatsNothing(t *testing.T) {
	type arrival struct {
		isNew    bool
		kind     string
		revision int64 // 0 if the step continues.
	}
	const old, next = false, true
	for name, c := range map[string]struct {
		arrivals []arrival
		want     string
	}{
		"idle": {
			[]arrival{{old, "PROGRESS", 3}, {next, "PROGRESS", 2}, {old, "CHANGES", 4}, {next, "CHANGES", 4}},
			"old 3, new 2, new 4, ",
		},
		"the new watch has a change first": {
			[]arrival{{next, "CHANGES", 2}, {old, "CHANGES", 2}},
			"new 2, ",
		},
		"the old watch has a change first": {
			[]arrival{{old, "CHANGES", 2}, {next, "PROGRESS", 1}, {next, "CHANGES", 2}, {next, "CHANGES", 3}},
			"old 2, new 3, ",
		},
		"the new watch overtakes the old": {
			[]arrival{{old, "CHANGES", 2}, {next, "CHANGES", 4}, {old, "CHANGES", 3}, {old, "CHANGES", 4}, {next, "CHANGES", 5}},
			"old 2, old 3, old 4, new 5, ",
		},
		"a step is in progress": {
			[]arrival{{old, "CHANGES", 0}, {next, "CHANGES", 0}, {old, "CHANGES", 2}, {next, "CHANGES", 2}, {next, "PROGRESS", 3}},
			"old 0, old 2, new 3, ",
		},
	} {
		m := newMultiplexer(nil)
		sub := &subscription{start: newCursor(position{"c", 1}, now())}
		streams := map[bool]*sharedStream{old: addStream(m, sub), next: addStream(m, sub)}
		got := ""
		for _, it := range c.arrivals {
			sent := message(it.kind, it.revision)
			sent.WatchID = 1
			streams[it.isNew].receive(sent)
			if unread, _, _ := m.take(sub); len(unread) > 0 {
				got += fmt.Sprint(map[bool]string{old: "old ", next: "new "}[it.isNew], it.revision, ", ")
			}
		}
		if got != c.want || len(streams[old].watches) != 0 {
			t.Errorf("%s: got %q with %d old watches, want %q", name, got, len(streams[old].watches), c.want)
		}
	}
}

func TestPositionsOfDifferentClustersAreNotAligned(t *testing.T) {
	first, second := newCursor(position{"a", 1}, now()), newCursor(position{"b", 1}, now())
	if first.isAlignedWith(&second) {
		t.Error("they are aligned")
	}
}

func TestMergeWaitsForAStepInProgress(t *testing.T) {
	m := newMultiplexer(nil)
	addStream(m, &subscription{})
	addStream(m, &subscription{}).watches[1].advance(message("SNAPSHOT", 0), now())
	if m.plan(); len(m.streams) != 2 {
		t.Errorf("got %d streams", len(m.streams))
	}
}

func TestProgressOfOthersDoesNotExcuseAnUnopenedWatch(t *testing.T) {
	m := newMultiplexer(nil)
	sub := &subscription{startedAt: now().Add(-time.Minute)}
	progress := message("PROGRESS", 1)
	progress.WatchIDs = []integer{2}
	addStream(m, sub).receive(progress)
	if _, aliveAt, _ := m.take(sub); aliveAt != sub.startedAt {
		t.Errorf("the watch was alive %s ago", since(aliveAt))
	}
}

func TestClockRestartsAtMostOnceAMinute(t *testing.T) {
	m := newMultiplexer(&node{all: &nodes{}})
	s := addStream(m, &subscription{})
	s.clock.lateSince = now().Add(-clockRestartJitter)
	if delay := m.untilRestart(s); delay > 0 {
		t.Errorf("the first restart is due in %s", delay)
	}
	m.mayRestartAt = now().Add(clockRestartInterval)
	if delay := m.untilRestart(s); delay <= 0 {
		t.Errorf("the second restart is due in %s", delay)
	}
}

func TestClockDoesNotRestartWhileNodesAreSlow(t *testing.T) {
	m := newMultiplexer(&node{all: &nodes{}})
	s := addStream(m, &subscription{})
	s.clock.lateSince = now().Add(-clockRestartJitter)
	m.node.all.patience.onTimeout(now())
	if delay := m.untilRestart(s); delay <= 0 {
		t.Errorf("the restart is due in %s", delay)
	}
}

func TestPackingChoosesStreams(t *testing.T) {
	// A negative size stands for an outdated stream.
	candidates := func(sizes ...int) (all []candidate) {
		for _, size := range sizes {
			if size < 0 {
				all = append(all, candidate{size: -size, isOutdated: true})
			} else {
				all = append(all, candidate{size: size})
			}
		}
		return all
	}
	for i, c := range []struct{ got, want []candidate }{
		{chooseAbsorbed(candidates(8, 1, 2), 1), candidates(1, 2)},
		{chooseAbsorbed(candidates(501), 600), nil},
		{chooseMerged(candidates(5)), nil},
		{chooseMerged(candidates(-5)), candidates(-5)},
		{chooseMerged(candidates(1000, 1)), nil},
		{chooseMerged(candidates(1000, 4, 1)), candidates(1, 4)},
		{chooseMerged(candidates(2, 1, -999)), candidates(-999, 1)},
	} {
		if fmt.Sprint(c.got) != fmt.Sprint(c.want) {
			t.Errorf("case %d: got %v, want %v", i, c.got, c.want)
		}
	}
}
