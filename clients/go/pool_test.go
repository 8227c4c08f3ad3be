package roster

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

const briefTimeout = 20 * time.Millisecond

// fakeNode answers each request once gate is closed, except for those to /prompt.
type fakeNode struct {
	*node
	server          *httptest.Server
	gate            chan struct{}
	dials, requests atomic.Int32
	timeoutMs       atomic.Int64
}

// newFakeNode returns the first node of a client. The others are never called.
func newFakeNode(t *testing.T, others string) *fakeNode {
	f := &fakeNode{gate: make(chan struct{})}
	f.server = httptest.NewServer(f)
	t.Cleanup(f.server.Close)
	client, err := NewClient(Config{Endpoints: f.server.Listener.Addr().String() + others})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	f.node = client.nodes.configured[0]
	f.pool.dial = func(ctx context.Context) (net.Conn, error) {
		f.dials.Add(1)
		return f.dial(ctx)
	}
	return f
}

func (f *fakeNode) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	f.requests.Add(1)
	timeoutMs, _ := strconv.Atoi(req.Header.Get("Connect-Timeout-Ms"))
	f.timeoutMs.Store(int64(timeoutMs))
	if strings.HasSuffix(req.URL.Path, "overloaded") {
		http.Error(w, `{"code": "RESOURCE_EXHAUSTED", "reason": "OVERLOADED"}`, http.StatusTooManyRequests)
		return
	}
	if req.URL.Path != "/prompt" {
		select {
		case <-f.gate:
		case <-req.Context().Done():
		}
	}
	fmt.Fprint(w, `{"header": {"clusterId": "c"}}`)
}

func (f *fakeNode) get(path string, timeout time.Duration) error {
	return f.call(context.Background(), request{method: http.MethodGet, path: path}, timeout, &envelope{})
}

func (f *fakeNode) mustAnswer(t *testing.T) {
	t.Helper()
	if err := f.get("/prompt", time.Minute); err != nil {
		t.Fatal(err)
	}
}

// mustTimeOut returns once a call has timed out after its request was sent.
func (f *fakeNode) mustTimeOut(t *testing.T) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var wasSent atomic.Bool
	for req := (request{method: http.MethodGet, path: "/", onSend: func() { wasSent.Store(true) }}); !wasSent.Load(); {
		if err := f.call(ctx, req, 10*briefTimeout, &envelope{}); details(err).kind != slow {
			t.Fatalf("got %v", err)
		}
	}
}

func (f *fakeNode) checkDials(t *testing.T, want int32) {
	t.Helper()
	if got := f.dials.Load(); got != want {
		t.Errorf("got %d dials, want %d", got, want)
	}
}

func TestDialOutlivesCallsThatAreNeverSent(t *testing.T) {
	f := newFakeNode(t, "")
	dial := f.pool.dial
	f.pool.dial = func(ctx context.Context) (net.Conn, error) {
		<-f.gate
		return dial(ctx)
	}
	for i := 0; i < 3; i++ {
		if err := f.get("/", briefTimeout); details(err).kind != slow {
			t.Fatalf("got %v", err)
		}
	}
	close(f.gate)
	f.mustAnswer(t)
	f.checkDials(t, 1)
	if got := f.requests.Load(); got != 1 {
		t.Errorf("got %d requests", got)
	}
}

func TestTimeoutsKeepTheConnectionAndOpenNoOther(t *testing.T) {
	f := newFakeNode(t, ",unix:///unused")
	f.mustTimeOut(t)
	if err := f.get("/", briefTimeout); details(err).kind != slow {
		t.Fatalf("got %v", err)
	}
	close(f.gate)
	f.mustAnswer(t)
	f.checkDials(t, 1)
}

func TestBurstOfCallsOpensFewConnections(t *testing.T) {
	const calls = 4 * connectionsMax
	f := newFakeNode(t, ",unix:///unused")
	results := make(chan error)
	for i := 0; i < calls; i++ {
		go func() { results <- f.get("/", time.Minute) }()
	}
	isSettled := func() bool {
		f.pool.mu.Lock()
		defer f.pool.mu.Unlock()
		return !f.pool.isDialing && len(f.pool.waiting)+len(f.pool.calls) == calls
	}
	for !isSettled() {
		time.Sleep(time.Millisecond)
	}
	// A call only counts once it has started to send, so a few more dials can begin.
	if got := f.dials.Load(); got > 2*connectionsMax {
		t.Errorf("got %d dials", got)
	}
	close(f.gate)
	for i := 0; i < calls; i++ {
		if err := <-results; err != nil {
			t.Error(err)
		}
	}
}

func TestSingleEndpointReplacesASilentConnection(t *testing.T) {
	f := newFakeNode(t, "")
	f.mustTimeOut(t)
	f.all.failOver(f.node)
	if err := f.get("/prompt", silenceTimeout/2); err != nil {
		t.Fatal(err)
	}
	f.checkDials(t, 2)
}

func TestClosedIdleConnectionFailsNoCall(t *testing.T) {
	f := newFakeNode(t, "")
	f.mustAnswer(t)
	f.server.CloseClientConnections()
	f.mustAnswer(t)
	f.checkDials(t, 2)
}

func TestCallSendsItsDeadline(t *testing.T) {
	f := newFakeNode(t, "")
	f.mustAnswer(t)
	if got := f.timeoutMs.Load(); got <= 0 || got > time.Minute.Milliseconds() {
		t.Errorf("got %d ms", got)
	}
}

func TestOverloadedStreamRaisesThePatienceAndKeepsTheConnection(t *testing.T) {
	f := newFakeNode(t, "")
	startedAt := now()
	ctx, cancel := context.WithCancel(context.Background())
	_, err := f.open(ctx, request{method: http.MethodGet, path: "/overloaded"})
	cancel()
	if Reason(err) != "OVERLOADED" || f.all.patience.at(now()) != 2*patienceMin || !f.all.hasWorkedSince(startedAt) {
		t.Errorf("got %v, and a patience of %s", err, f.all.patience.at(now()))
	}
	f.mustAnswer(t)
	f.checkDials(t, 1)
}
