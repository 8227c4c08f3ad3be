package roster_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"roster.invalid/roster"
	. "roster.invalid/roster/internal/testcluster"
)

var ctx = context.Background()

func discover(t *testing.T, client *roster.Client, options roster.DiscoverOptions) *roster.Discovery {
	t.Helper()
	discovery, err := client.Discover(ctx, "web", options)
	Check(t, err)
	return discovery
}

func TestUpdateReplacesOnlyTheGivenFields(t *testing.T) {
	client := NewClient(t)
	r := Register(t, client, roster.RegisterOptions{
		Address: "[::1]", Version: "1", Tags: []string{"a", "b"}, Metadata: map[string]string{"a": "1", "b": "1"},
	})
	d := discover(t, client, roster.DiscoverOptions{})
	fields := func() string {
		it := d.Instances()[0]
		return fmt.Sprintf("%s %v %v", it.Version, it.Tags, it.Metadata)
	}
	Check(t, r.Update(ctx, roster.Update{Tags: []string{"b", "c"}, Metadata: map[string]string{"b": "2"}}))
	Eventually(t, "1 [b c] map[b:2]", fields)
	Check(t, r.Update(ctx, roster.Update{Version: roster.Ptr("2"), Tags: []string{}}))
	Eventually(t, "2 [] map[b:2]", fields)
}

func TestFiltersApplyToChanges(t *testing.T) {
	client := NewClient(t)
	tags, metadata := []string{"a b,c+&"}, map[string]string{"url": "a=b:c", "odd:key": "1", "empty": ""}
	d := discover(t, client, roster.DiscoverOptions{Tags: tags, Version: "1", Metadata: metadata})
	count := func() int { return len(d.Instances()) }
	r := Register(t, client, roster.RegisterOptions{})
	for _, mismatch := range []roster.Update{
		{Tags: []string{"a b"}},
		{Version: roster.Ptr("2")},
		{Metadata: map[string]string{"url": "a=b:c", "odd:key": "2", "empty": ""}},
	} {
		Check(t, r.Update(ctx, roster.Update{Tags: tags, Version: roster.Ptr("1"), Metadata: metadata}))
		Eventually(t, 1, count)
		Check(t, r.Update(ctx, mismatch))
		Eventually(t, 0, count)
	}
}

// checkTimeouts makes each kind of call to an endpoint that doesn't serve it, and expects the cause in its error.
func checkTimeouts(t *testing.T, endpoint string, timeout time.Duration, cause string) {
	client, err := roster.NewClient(roster.Config{Endpoints: endpoint})
	Check(t, err)
	t.Cleanup(func() { client.Close() })
	transport, err := client.NewTransport(roster.TransportOptions{})
	Check(t, err)
	waiting := Register(t, client, roster.RegisterOptions{NoWait: true})
	brief, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	request, err := http.NewRequestWithContext(brief, http.MethodGet, "http://web/", nil)
	Check(t, err)
	results := make(chan error)
	go func() { results <- errorOf(client.Register(brief, "web", roster.RegisterOptions{})) }()
	go func() { results <- errorOf(client.Discover(brief, "web", roster.DiscoverOptions{})) }()
	go func() { results <- errorOf(transport.RoundTrip(request)) }()
	go func() { results <- waiting.Update(brief, roster.Update{Status: "down"}) }()
	for i := 0; i < 4; i++ {
		err := <-results
		isTimeout := errors.Is(err, context.DeadlineExceeded) && errors.Is(err, roster.ErrUnavailable)
		if !isTimeout || !strings.Contains(err.Error(), endpoint) || !strings.Contains(err.Error(), cause) {
			t.Errorf("got %v", err)
		}
	}
}

func errorOf[T any](_ T, err error) error { return err }

func TestTimeoutNamesTheSilentNode(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	Check(t, err)
	defer silent.Close()
	checkTimeouts(t, silent.Addr().String(), 50*time.Millisecond, "no response from")
}

func TestTimeoutNamesTheNodeThatRefused(t *testing.T) {
	checkTimeouts(t, ClosedAddress(t), 2*time.Second, "connection refused")
}

func TestCloseEndsConcurrentCallsAndAllGoroutines(t *testing.T) {
	before := runtime.NumGoroutine()
	client := NewClient(t)
	r := Register(t, client, roster.RegisterOptions{Port: 1})
	d := discover(t, client, roster.DiscoverOptions{Policy: roster.LeastLoad, CacheFile: t.TempDir() + "/cache"})
	var callers sync.WaitGroup
	for i := 0; i < 4; i++ {
		callers.Add(1)
		go func() {
			defer callers.Done()
			var err error
			for weight := 101; err == nil; weight++ {
				if pick, err := d.Pick(); err == nil {
					pick.Skip()
					pick.Done(nil)
				}
				err = r.Update(ctx, roster.Update{Weight: &weight})
			}
			if !errors.Is(err, roster.ErrClosed) {
				t.Errorf("got %v", err)
			}
		}()
	}
	Eventually(t, true, func() bool { return d.Instances()[0].Weight > 105 })
	Check(t, client.Close())
	callers.Wait()
	if _, err := d.Pick(); !errors.Is(err, roster.ErrClosed) || r.State() != roster.StateClosed {
		t.Errorf("got %v in the state %s", err, r.State())
	}
	Eventually(t, true, func() bool { return runtime.NumGoroutine() <= before })
}
