package roster_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"runtime"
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

func TestCallsEndWithTheirContext(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	Check(t, err)
	client, err := roster.NewClient(roster.Config{Endpoints: silent.Addr().String()})
	Check(t, err)
	defer client.Close()
	defer silent.Close()
	brief, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
	defer cancel()
	_, registerErr := client.Register(brief, "web", roster.RegisterOptions{})
	_, discoverErr := client.Discover(brief, "web", roster.DiscoverOptions{})
	updateErr := Register(t, client, roster.RegisterOptions{NoWait: true}).Update(brief, roster.Update{Status: "down"})
	for _, err := range []error{registerErr, discoverErr, updateErr} {
		if !errors.Is(err, context.DeadlineExceeded) || !errors.Is(err, roster.ErrUnavailable) {
			t.Errorf("got %v", err)
		}
	}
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
