package roster

import (
	"context"
	"io"
	"net/http"
	"net/http/httptrace"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// A refusal is immediate, but each of these attempts takes the whole connect timeout.
const connectTimeoutsMax = 3

// route sends the requests of a [Transport] to one service.
type route struct {
	base      *http.Transport
	started   chan struct{} // Closed once discovery or err is set.
	discovery *Discovery
	err       error
	lastErr   atomic.Pointer[error] // The reason why the start hasn't ended yet.
}

func (r *route) startError() error {
	if err := r.lastErr.Load(); err != nil {
		return *err
	}
	return nil
}

func (r *route) roundTrip(req *http.Request) (*http.Response, error) {
	body := req.Body
	pick, err := r.discovery.Pick()
	var tried []string
	for timeouts, ok := 0, err == nil; ok; pick, ok = r.discovery.view.balancer.pickOther(tried) {
		try := &attempt{ReadCloser: body}
		var response *http.Response
		if response, err = r.base.RoundTrip(try.request(req, pick.Address)); err == nil {
			// Cookies and redirects keep using the name of the service.
			response.Request = req
			endWithBody(pick, response)
			return response, nil
		}
		pick.Done(err)
		// If the request's own deadline comes first, the error doesn't mention the dial.
		if try.isDialing.Load() && hasExpired(req.Context()) {
			pick.Skip()
		}
		if os.IsTimeout(err) {
			timeouts++
		}
		// After the deadline, the next dial would fail too, and a healthy instance would be skipped.
		hasTime := req.Context().Err() == nil && !hasExpired(req.Context())
		mayRetry := isConnectFailure(err) && hasTime && timeouts < connectTimeoutsMax
		if try.hasConnected.Load() && hasBody(req) {
			// A failed dial now means that net/http has lost an idle connection, and found the request safe to repeat.
			if body = nil; mayRetry {
				body = newBody(req)
			}
			mayRetry = body != nil
		}
		if !mayRetry {
			break
		}
		tried = append(tried, pick.Address)
	}
	closeBody(body)
	return nil, err
}

// hasExpired reads the clock, because the timeout of an http.Client may end a request just before its context.
func hasExpired(ctx context.Context) bool {
	deadline, ok := ctx.Deadline()
	return ok && !time.Now().Before(deadline)
}

func hasBody(req *http.Request) bool { return req.Body != nil && req.Body != http.NoBody }

// newBody returns another copy of a request's body, or nil.
func newBody(req *http.Request) io.ReadCloser {
	if req.GetBody != nil {
		if body, err := req.GetBody(); err == nil {
			return body
		}
	}
	return nil
}

func closeBody(body io.Closer) {
	if body != nil {
		body.Close()
	}
}

// attempt is a request body that stays open for the next instance unless there has been a connection.
type attempt struct {
	io.ReadCloser
	isDialing, hasConnected atomic.Bool
}

func (a *attempt) Close() error {
	if a.hasConnected.Load() {
		return a.ReadCloser.Close()
	}
	return nil
}

func (a *attempt) request(original *http.Request, address string) *http.Request {
	req := original.WithContext(httptrace.WithClientTrace(original.Context(), &httptrace.ClientTrace{
		DNSStart:          func(httptrace.DNSStartInfo) { a.isDialing.Store(!a.hasConnected.Load()) },
		ConnectStart:      func(_, _ string) { a.isDialing.Store(!a.hasConnected.Load()) },
		TLSHandshakeStart: func() { a.isDialing.Store(false) },
		GotConn: func(httptrace.GotConnInfo) {
			a.hasConnected.Store(true)
			a.isDialing.Store(false)
		},
	}))
	url := *original.URL
	req.Host = orDefault(req.Host, url.Host)
	url.Host, req.URL = address, &url
	if hasBody(original) {
		req.Body = a
	}
	return req
}

// endWithBody ends a call when its response is closed, or fails to arrive. The body of an upgrade must stay writable.
func endWithBody(pick Pick, response *http.Response) {
	if response.StatusCode == http.StatusSwitchingProtocols {
		pick.Done(nil)
		return
	}
	body := &countedBody{ReadCloser: response.Body, pick: pick}
	if response.StatusCode >= http.StatusInternalServerError {
		body.report(ErrFailed)
	}
	response.Body = body
}

type countedBody struct {
	io.ReadCloser
	pick            Pick
	reported, ended sync.Once
}

func (b *countedBody) report(err error) {
	b.reported.Do(func() { b.pick.report(err) })
}

func (b *countedBody) Read(buffer []byte) (int, error) {
	n, err := b.ReadCloser.Read(buffer)
	if err != nil && err != io.EOF {
		b.report(err)
	}
	return n, err
}

func (b *countedBody) Close() error {
	b.report(nil)
	b.ended.Do(b.pick.end)
	return b.ReadCloser.Close()
}
