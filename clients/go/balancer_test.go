package roster

import (
	"fmt"
	"testing"
)

var policies = []Policy{Weighted, RoundRobin, LeastLoad}

// filledDiscovery has no connection to a cluster.
func filledDiscovery(tb testing.TB, policy Policy, count int) *Discovery {
	d, err := new(Client).newDiscovery("web", DiscoverOptions{Policy: policy})
	if err != nil {
		tb.Fatal(err)
	}
	list := &listing{instances: map[string]*Instance{}}
	for i := 0; i < count; i++ {
		id := fmt.Sprint(i)
		list.instances[id] = &Instance{ID: id, Address: "127.0.0.1", Ports: []Port{{Number: i + 1}}, Weight: 1 + i%10}
	}
	d.view.replace(list, nil, false)
	return d
}

func pickOnce(tb testing.TB, d *Discovery) {
	pick, err := d.Pick()
	if err != nil || pick.Address[0] != '1' {
		tb.Fatal(pick, err)
	}
	pick.Done(nil)
}

func TestPickAllocatesNothing(t *testing.T) {
	for _, policy := range policies {
		d := filledDiscovery(t, policy, 10)
		if count := testing.AllocsPerRun(100, func() { pickOnce(t, d) }); count != 0 {
			t.Errorf("%s: %v allocations", policy, count)
		}
	}
}

func BenchmarkPick(b *testing.B) {
	for _, policy := range policies {
		for _, count := range []int{10, 10_000} {
			d := filledDiscovery(b, policy, count)
			b.Run(fmt.Sprintf("%s/%d", policy, count), func(b *testing.B) {
				for i := 0; i < b.N; i++ {
					pickOnce(b, d)
				}
			})
		}
	}
}
