package roster_test

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"roster.invalid/roster"
	. "roster.invalid/roster/internal/testcluster"
)

const sharedPath = "/v1/watches"

func discoverMany(t *testing.T, proxy *Proxy, count int) (all []*roster.Discovery) {
	for i := 0; i < count; i++ {
		all = append(all, discover(t, proxy.Client, roster.DiscoverOptions{}))
	}
	return all
}

func watchCount(req *Request) int { return strings.Count(req.Body, `"resume"`) }

// openStreams returns the number of watches on each open shared stream.
func openStreams(proxy *Proxy) func() string {
	return func() string {
		counts := []int{}
		for _, req := range proxy.Requests(sharedPath) {
			if !req.HasEnded.Load() {
				counts = append(counts, watchCount(req))
			}
		}
		return fmt.Sprint(counts)
	}
}

func waitForInstances(t *testing.T, discoveries []*roster.Discovery, want int) {
	t.Helper()
	for _, d := range discoveries {
		Eventually(t, want, func() int { return len(d.Instances()) })
	}
}

// waitForProgress waits until a discovery is known to have been current at some time after a delay.
func waitForProgress(t *testing.T, d *roster.Discovery, delay time.Duration) {
	t.Helper()
	startedAt := time.Now()
	Eventually(t, true, func() bool {
		age, known := d.Age()
		return known && time.Since(startedAt)-age > delay
	})
}

func checkLists(t *testing.T, proxy *Proxy, want int) {
	t.Helper()
	if got := len(proxy.Requests("/List")); got != want {
		t.Errorf("got %d lists, want %d", got, want)
	}
}

func TestIdleClientOnlyRenewsOnTwoConnections(t *testing.T) {
	proxy := NewProxy(t)
	Register(t, proxy.Client, roster.RegisterOptions{Port: 1, TTL: 6 * time.Second})
	discoveries := discoverMany(t, proxy, 5)
	Eventually(t, "[5]", openStreams(proxy))
	renewals := func() int { return len(proxy.Requests("/Renew")) }
	settled := renewals() + 1
	Eventually(t, true, func() bool { return renewals() >= settled })
	accepted, streams := proxy.Accepted.Load(), len(proxy.Requests(sharedPath))
	Eventually(t, true, func() bool { return renewals() >= settled+2 })
	waitForProgress(t, discoveries[0], 0)
	if proxy.Accepted.Load() != accepted || len(proxy.Requests(sharedPath)) != streams {
		t.Error("the client has reconnected")
	}
	Eventually(t, 2, proxy.Connections.Load)
	checkLists(t, proxy, 5)
}

func TestOnlyTheFirstAttemptOfARenewalIsInTheBackground(t *testing.T) {
	proxy := NewProxy(t)
	var hasFailed atomic.Bool
	proxy.Intercept(func(path string, _ *string) int {
		if strings.HasSuffix(path, "/Renew") && !hasFailed.Swap(true) {
			return http.StatusServiceUnavailable
		}
		return 0
	})
	Register(t, proxy.Client, roster.RegisterOptions{Port: 1, TTL: 6 * time.Second})
	Eventually(t, true, func() bool { return len(proxy.Requests("")) >= 4 })
	var got []string
	for _, req := range proxy.Requests("")[:4] {
		got = append(got, req.Header.Get("Roster-Background"))
	}
	if strings.Join(got, ",") != ",true,,true" {
		t.Errorf("got %q", got)
	}
}

func TestBurstOfDiscoveriesEndsOnOneStream(t *testing.T) {
	proxy := NewProxy(t)
	discoveries := discoverMany(t, proxy, 100)
	Register(t, proxy.Direct, roster.RegisterOptions{Port: 1})
	waitForInstances(t, discoveries, 1)
	Eventually(t, "[100]", openStreams(proxy))
	opened := 0
	for _, req := range proxy.Requests(sharedPath) {
		opened += watchCount(req)
	}
	if opened > 1500 {
		t.Errorf("%d watches were opened", opened)
	}
	for _, d := range discoveries[1:] {
		d.Close()
	}
	Eventually(t, "[1]", openStreams(proxy))
	discoveries[0].Close()
	Eventually(t, "[]", openStreams(proxy))
}

func TestConcurrentDiscoveriesTakeTurnsToList(t *testing.T) {
	proxy := NewProxy(t)
	var running atomic.Int32
	proxy.Intercept(func(path string, _ *string) int {
		if strings.HasSuffix(path, "/List") {
			if count := running.Add(1); count > 2 {
				t.Errorf("%d lists run at once", count)
			}
			// A slow node lets the lists overlap.
			time.Sleep(20 * time.Millisecond)
			running.Add(-1)
		}
		return 0
	})
	results := make(chan error)
	for i := 0; i < 16; i++ {
		go func() { results <- errorOf(proxy.Client.Discover(ctx, "web", roster.DiscoverOptions{})) }()
	}
	for i := 0; i < 16; i++ {
		Check(t, <-results)
	}
	Eventually(t, "[16]", openStreams(proxy))
}

func TestWatchesResumeWithoutAList(t *testing.T) {
	proxy := NewProxy(t)
	discoveries := discoverMany(t, proxy, 16)
	Eventually(t, "[16]", openStreams(proxy))
	proxy.Disconnect()
	Register(t, proxy.Direct, roster.RegisterOptions{Port: 1})
	waitForInstances(t, discoveries, 1)
	Eventually(t, "[16]", openStreams(proxy))
	checkLists(t, proxy, 16)
}

func TestFurtherStreamCarriesWatchesBeyondTheLimit(t *testing.T) {
	proxy := NewProxy(t)
	discoveries := discoverMany(t, proxy, 1001)
	Eventually(t, 2, func() int { return len(strings.Fields(openStreams(proxy)())) })
	Register(t, proxy.Direct, roster.RegisterOptions{Port: 1})
	waitForInstances(t, discoveries, 1)
	for _, req := range proxy.Requests(sharedPath) {
		if watchCount(req) > 1000 {
			t.Errorf("a stream has %d watches", watchCount(req))
		}
	}
}

func TestReplacedStreamsSkipNoChange(t *testing.T) {
	proxy := NewProxy(t)
	steady := discoverMany(t, proxy, 1)
	count := 0
	for len(proxy.Requests(sharedPath)) < 20 {
		passing := discoverMany(t, proxy, 2)
		for i := 0; i < 5; i++ {
			count++
			Register(t, proxy.Direct, roster.RegisterOptions{Port: count})
		}
		waitForInstances(t, append(passing, steady...), count)
		passing[0].Close()
		passing[1].Close()
	}
	Eventually(t, "[1]", openStreams(proxy))
	checkLists(t, proxy, 1+2*count/5)
}

func TestRefusedMergeLeavesTheOldStreamsInUse(t *testing.T) {
	proxy := NewProxy(t)
	var refusals atomic.Int32
	proxy.Intercept(func(_ string, body *string) int {
		if strings.Count(*body, `"resume"`) > 1 {
			refusals.Add(1)
			return http.StatusTooManyRequests
		}
		return 0
	})
	// Its selector makes the first stream too large for the second to take it over at once.
	metadata := map[string]string{"large": strings.Repeat("x", 1500)}
	discoveries := []*roster.Discovery{discover(t, proxy.Client, roster.DiscoverOptions{Metadata: metadata})}
	Eventually(t, "[1]", openStreams(proxy))
	discoveries = append(discoveries, discoverMany(t, proxy, 1)...)
	Eventually(t, true, func() bool { return refusals.Load() >= 2 })
	Register(t, proxy.Direct, roster.RegisterOptions{Port: 1, Metadata: metadata})
	waitForInstances(t, discoveries, 1)
	proxy.Intercept(nil)
	Eventually(t, "[2]", openStreams(proxy))
	checkLists(t, proxy, 2)
}

func TestCanceledWatchAffectsOnlyItsDiscovery(t *testing.T) {
	proxy := NewProxy(t)
	healthy := discoverMany(t, proxy, 1)
	Eventually(t, "[1]", openStreams(proxy))
	proxy.Intercept(func(path string, body *string) int {
		if path == sharedPath {
			*body = strings.ReplaceAll(*body, `["broken"]`, `["not a name"]`)
		}
		return 0
	})
	broken, err := proxy.Client.Discover(ctx, "broken", roster.DiscoverOptions{})
	// The rejection may come before Discover has returned.
	if err != nil && roster.Reason(err) != "INVALID_FIELD" {
		t.Fatal(err)
	}
	if broken != nil {
		Eventually(t, true, func() bool { return len(proxy.Requests(sharedPath)) >= 4 })
	}
	Register(t, proxy.Direct, roster.RegisterOptions{Port: 1})
	waitForInstances(t, healthy, 1)
	checkLists(t, proxy, 2)
}

func TestLateClockIsRestarted(t *testing.T) {
	const delay = 1100 * time.Millisecond
	proxy := NewProxy(t)
	var wasDelayed atomic.Bool
	proxy.Intercept(func(path string, _ *string) int {
		if path == sharedPath && !wasDelayed.Swap(true) {
			time.Sleep(delay)
		}
		return 0
	})
	d := discoverMany(t, proxy, 1)[0]
	waitForProgress(t, d, time.Second)
	if age, _ := d.Age(); age < delay && len(proxy.Requests(sharedPath)) == 1 {
		t.Errorf("the age %s omits the time in transit", age)
	}
	Eventually(t, true, func() bool {
		age, _ := d.Age()
		return age < delay
	})
	Eventually(t, "[1]", openStreams(proxy))
}
