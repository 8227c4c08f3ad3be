package roster_test

import (
	"context"
	"net"
	"net/http"
	"os"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"roster.invalid/roster"
	. "roster.invalid/roster/internal/testcluster"
)

// silentPort returns a port that never responds. With a full backlog, it doesn't even accept connections.
func silentPort(t *testing.T, hasFullBacklog bool) int {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	Check(t, err)
	t.Cleanup(func() { listener.Close() })
	if hasFullBacklog {
		raw, err := listener.(*net.TCPListener).SyscallConn()
		Check(t, err)
		Check(t, raw.Control(func(fd uintptr) { Check(t, syscall.Listen(int(fd), 0)) }))
		conn, err := net.Dial("tcp", listener.Addr().String())
		Check(t, err)
		t.Cleanup(func() { conn.Close() })
	}
	return Port(listener)
}

// lateContext has a deadline, but hasn't noticed it yet, like any context for a moment.
type lateContext struct {
	context.Context
	deadline time.Time
}

func (c lateContext) Deadline() (time.Time, bool) { return c.deadline, true }

func TestExpiredRequestTriesNoOtherInstance(t *testing.T) {
	client := NewClient(t)
	serve(t, client, echo)
	Register(t, client, roster.RegisterOptions{Address: "127.0.0.1", Port: silentPort(t, true), Zone: "a"})
	var dials atomic.Int32
	base := &http.Transport{DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
		dials.Add(1)
		return (&net.Dialer{Timeout: 100 * time.Millisecond}).DialContext(ctx, network, address)
	}}
	request, err := http.NewRequestWithContext(lateContext{ctx, time.Now()}, http.MethodHead, "http://web/", nil)
	Check(t, err)
	_, err = newHTTPClient(t, client, roster.DiscoverOptions{Zone: "a"}, base).Do(request)
	if !os.IsTimeout(err) || dials.Load() != 1 {
		t.Errorf("got %v after %d dials", err, dials.Load())
	}
}

func TestOnlyATimeoutBeforeConnectingSkips(t *testing.T) {
	for name, c := range map[string]struct {
		hasFullBacklog              bool
		dialTimeout, requestTimeout time.Duration
		wantTimeouts                int
	}{
		"timeout of the dialer":  {true, time.Second, 0, 0},
		"timeout of the request": {true, time.Minute, time.Second, 1},
		"after connecting":       {false, time.Minute, time.Second, 2},
	} {
		t.Run(name, func(t *testing.T) {
			client := NewClient(t)
			serve(t, client, echo)
			Register(t, client, roster.RegisterOptions{Address: "127.0.0.1", Port: silentPort(t, c.hasFullBacklog), Zone: "a"})
			base := &http.Transport{DialContext: (&net.Dialer{Timeout: c.dialTimeout}).DialContext}
			caller := newHTTPClient(t, client, roster.DiscoverOptions{Zone: "a"}, base)
			caller.Timeout = c.requestTimeout
			for i := 0; i < 2; i++ {
				if _, err := caller.Head("http://web/"); i >= c.wantTimeouts {
					Check(t, err)
				} else if !os.IsTimeout(err) {
					t.Errorf("request %d: got %v, want a timeout", i, err)
				}
			}
		})
	}
}
