package roster

import (
	"encoding/json"
	"fmt"
	"math/rand"
	"reflect"
	"runtime"
	"testing"
	"time"
)

// offlineStream feeds a discovery that has no connection to a cluster.
type offlineStream struct {
	*Discovery
	stream *stream
}

func newOfflineStream(t *testing.T, options DiscoverOptions) offlineStream {
	d, err := new(Client).newDiscovery("web", options)
	if err != nil {
		t.Fatal(err)
	}
	list := &listing{instances: map[string]*Instance{}}
	return offlineStream{d, &stream{follower: &follower{view: d.view, list: list}}}
}

func newStep(kind string, step changes) *event {
	var encoded []object
	for id, instance := range step {
		if key := (instanceKey{ID: id}); instance == nil {
			encoded = append(encoded, object{"kind": "REMOVE", "removed": key})
		} else {
			encoded = append(encoded, object{"kind": "PUT", "instance": record{Key: key, Instance: *instance}})
		}
	}
	message := &event{Kind: kind}
	data, err := json.Marshal(encoded)
	if err == nil {
		err = json.Unmarshal(data, &message.Changes)
	}
	if err != nil {
		panic(err)
	}
	return message
}

func (s offlineStream) change(step changes) { s.stream.receive(newStep("CHANGES", step)) }

// candidates needs the policy RoundRobin, and no split.
func (s offlineStream) candidates() map[string]int64 {
	revisions := map[string]int64{}
	for pick, err := s.Pick(); err == nil && revisions[pick.Instance.ID] == 0; pick, err = s.Pick() {
		revisions[pick.Instance.ID] = pick.Instance.ModRevision
	}
	return revisions
}

func instanceAt(id string, port int, revision int64) *Instance {
	ports := []Port{{Name: "http", Number: port}}
	return &Instance{ID: id, Address: "127.0.0.1", Ports: ports, Weight: 1 + port%10, ModRevision: revision}
}

func checkEqual(t *testing.T, got, want any) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func randomStep(seeded *rand.Rand, count int, revision int64) changes {
	step := changes{}
	for i := seeded.Intn(2 + count/20); i >= 0; i-- {
		id := fmt.Sprint(seeded.Intn(count))
		step[id] = nil
		if seeded.Intn(3) > 0 {
			step[id] = instanceAt(id, 1+seeded.Intn(count), revision)
			step[id].Zone = []string{"east", "east", "west"}[seeded.Intn(3)]
			step[id].Ports[0].Name = []string{"http", "http", "http", "grpc"}[seeded.Intn(4)]
		}
	}
	return step
}

func TestChangedViewEqualsOneFromScratch(t *testing.T) {
	seeded := rand.New(rand.NewSource(1))
	options := DiscoverOptions{Policy: RoundRobin, Zone: "east", PortName: "http"}
	for _, count := range []int{3, 20, 600} {
		s, all := newOfflineStream(t, options), map[string]*Instance{}
		// The list is compared at irregular times, so that changes pile up.
		for revision := int64(1); revision < 400; revision++ {
			step, kind := randomStep(seeded, count, revision), "CHANGES"
			if revision%150 == 0 {
				all, kind = map[string]*Instance{}, "SNAPSHOT"
			}
			s.stream.receive(newStep(kind, step))
			for id, instance := range step {
				if all[id] = instance; instance == nil {
					delete(all, id)
				}
			}
			if seeded.Intn(5) == 0 {
				checkAgainstScratch(t, s, all, options)
			}
		}
	}
}

func checkAgainstScratch(t *testing.T, s offlineStream, all map[string]*Instance, options DiscoverOptions) {
	ordered := []*Instance{}
	for _, id := range sortedKeys(all) {
		ordered = append(ordered, all[id])
	}
	checkEqual(t, s.Instances(), ordered)
	scratch := newOfflineStream(t, options)
	scratch.view.replace(&listing{instances: all}, nil, true)
	checkEqual(t, s.candidates(), scratch.candidates())
	checkEqual(t, s.view.balancer.destinations, scratch.view.balancer.destinations)
}

func TestSkipCoversAnAddressUntilItsRecordChanges(t *testing.T) {
	s := newOfflineStream(t, DiscoverOptions{Policy: RoundRobin})
	s.change(changes{"a": instanceAt("a", 1, 1), "b": instanceAt("b", 1, 1), "c": instanceAt("c", 2, 1)})
	b := s.view.balancer
	b.skip(b.targets["a"], time.Hour)
	s.change(changes{"a": instanceAt("a", 1, 1), "c": instanceAt("c", 2, 2)})
	checkEqual(t, s.candidates(), map[string]int64{"c": 2})
	retry, _ := b.pickOther([]string{"127.0.0.1:2"})
	checkEqual(t, retry.Instance.ID, "a")
	s.change(changes{"b": instanceAt("b", 1, 3)})
	checkEqual(t, s.candidates(), map[string]int64{"a": 1, "b": 3, "c": 2})
}

func TestAddressKeepsItsLoadUnderAnotherID(t *testing.T) {
	s := newOfflineStream(t, DiscoverOptions{Policy: LeastLoad})
	s.change(changes{"a": instanceAt("a", 1, 1)})
	s.view.balancer.pick()
	s.change(changes{"a": nil, "b": instanceAt("b", 1, 2)})
	checkEqual(t, s.view.balancer.targets["b"].load.Load(), int32(1))
}

func TestChangeAfterEmptyGraceDropsTheKeptList(t *testing.T) {
	s := newOfflineStream(t, DiscoverOptions{Policy: RoundRobin, EmptyGrace: time.Hour})
	s.change(changes{"a": instanceAt("a", 1, 1)})
	s.change(changes{"a": nil})
	checkEqual(t, s.candidates(), map[string]int64{"a": 1})
	s.change(changes{"b": instanceAt("b", 2, 2)})
	checkEqual(t, s.candidates(), map[string]int64{"b": 2})
	checkEqual(t, s.Instances(), []*Instance{instanceAt("b", 2, 2)})
}

func TestUnreadChangesDoNotPileUp(t *testing.T) {
	s := newOfflineStream(t, DiscoverOptions{})
	for i := 0; i < 100; i++ {
		s.change(changes{fmt.Sprint(i - 1): nil, fmt.Sprint(i): instanceAt(fmt.Sprint(i), 1, 1)})
	}
	if count := len(s.view.list.pending); count > 1 {
		t.Errorf("%d pending changes", count)
	}
}

// allocatedBytes measures the work: picks and readers share the state, so whatever is rebuilt is also allocated.
func allocatedBytes(action func()) uint64 {
	const runs = 100
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for i := 0; i < runs; i++ {
		action()
	}
	runtime.ReadMemStats(&after)
	return (after.TotalAlloc - before.TotalAlloc) / runs
}

func TestWorkDoesNotGrowWithTheService(t *testing.T) {
	put, remove := newStep("CHANGES", changes{"1": instanceAt("1", 1, 2)}), newStep("CHANGES", changes{"1": nil})
	actions := map[string]func(offlineStream){
		"update": func(s offlineStream) { s.stream.receive(put) },
		"replacement": func(s offlineStream) {
			s.stream.receive(remove)
			s.stream.receive(put)
		},
		"skip": func(s offlineStream) {
			pick, _ := s.Pick()
			pick.Skip()
			s.view.balancer.endSkip(pick.Address)
		},
	}
	work := map[string][]uint64{}
	for _, count := range []int{100, 10_000} {
		s, all := newOfflineStream(t, DiscoverOptions{Policy: RoundRobin}), changes{}
		for port := 1; port <= count; port++ {
			all[fmt.Sprint(port)] = instanceAt(fmt.Sprint(port), port, 1)
		}
		s.change(all)
		for _, name := range sortedKeys(actions) {
			work[name] = append(work[name], allocatedBytes(func() { actions[name](s) }))
		}
	}
	for name, bytes := range work {
		if t.Log(name, bytes); bytes[1] > 3*bytes[0] {
			t.Errorf("%s: %d bytes with 100 instances, and %d with 10,000", name, bytes[0], bytes[1])
		}
	}
}
