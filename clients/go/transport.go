package roster

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"time"

	"roster.invalid/roster/internal/observe"
)

const connectTimeout = 2 * time.Second

// TransportOptions configures a [Transport]. All fields are optional.
type TransportOptions struct {
	// Discover applies to each service. In place of its CacheFile, set CacheDir.
	Discover DiscoverOptions
	// CacheDir is a directory for the cache files of the services.
	CacheDir string
	// Base is cloned for each service. The default uses no proxy, and waits 2 s for a connection.
	Base *http.Transport
}

// Transport is an [http.RoundTripper] that sends requests for http://SERVICE/ to the instances of the service. The
// service remains the Host header, and the name in the certificate. A URL with a port or an IP address is used as is.
//
// If no connection can be opened, the request goes to another instance. A request that may have been sent is only
// repeated where [http.Transport] itself would repeat it.
type Transport struct {
	client  *Client
	options TransportOptions
	ctx     context.Context
	cancel  context.CancelFunc

	mu     sync.Mutex
	routes map[string]*route
}

// NewTransport returns a transport that discovers each service on first use.
func (c *Client) NewTransport(options TransportOptions) (*Transport, error) {
	if options.Discover.CacheFile != "" {
		return nil, errors.New("invalid option CacheFile: a transport follows several services, so set CacheDir")
	}
	if options.CacheDir != "" {
		if info, err := os.Stat(options.CacheDir); err != nil || !info.IsDir() {
			return nil, fmt.Errorf("invalid CacheDir %q: not a directory", options.CacheDir)
		}
		options.CacheDir = absolute(options.CacheDir)
	}
	// This reports invalid options before the first request.
	checked, err := c.newDiscovery("any", options.Discover)
	if err != nil {
		return nil, err
	}
	options.Discover.Tags, options.Discover.Metadata = checked.selector.Tags, checked.selector.Metadata
	options.Base = orDefault(options.Base, &http.Transport{
		DialContext:         (&net.Dialer{Timeout: connectTimeout}).DialContext,
		ForceAttemptHTTP2:   true,
		TLSHandshakeTimeout: defaultTimeout,
		MaxIdleConnsPerHost: connectionsMax,
		IdleConnTimeout:     idleTimeout,
	})
	t := &Transport{client: c, options: options, routes: map[string]*route{}}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	if err := c.track(t); err != nil {
		return nil, err
	}
	return t, nil
}

// RoundTrip implements [http.RoundTripper].
func (t *Transport) RoundTrip(req *http.Request) (*http.Response, error) {
	service := req.URL.Hostname()
	if req.URL.Port() != "" || net.ParseIP(service) != nil {
		return t.options.Base.RoundTrip(req)
	}
	r, err := t.route(req.Context(), service)
	if err != nil {
		closeBody(req.Body)
		return nil, err
	}
	return r.roundTrip(req)
}

// CloseIdleConnections closes the connections to instances that aren't in use.
func (t *Transport) CloseIdleConnections() {
	t.options.Base.CloseIdleConnections()
	for _, r := range t.allRoutes() {
		r.base.CloseIdleConnections()
	}
}

// Close stops following the services. It always returns nil.
func (t *Transport) Close() error {
	t.cancel()
	for _, r := range t.allRoutes() {
		if <-r.started; r.err == nil {
			r.discovery.Close()
		}
	}
	t.CloseIdleConnections()
	t.client.untrack(t)
	return nil
}

func (t *Transport) allRoutes() (routes []*route) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, r := range t.routes {
		routes = append(routes, r)
	}
	return routes
}

func (t *Transport) route(ctx context.Context, service string) (*route, error) {
	t.mu.Lock()
	if t.ctx.Err() != nil {
		t.mu.Unlock()
		return nil, fmt.Errorf("the transport is %w", ErrClosed)
	}
	r := t.routes[service]
	if r == nil {
		r = &route{base: t.baseFor(service), started: make(chan struct{})}
		t.routes[service] = r
		// Other requests wait for the same start, so it doesn't end with this one.
		go t.discover(service, r)
	}
	t.mu.Unlock()
	select {
	case <-r.started:
		return r, r.err
	case <-ctx.Done():
		return nil, fmt.Errorf("cannot discover %s: %w", service, gaveUp(ctx.Err(), t.client.nodes.cause(r.startError())))
	}
}

func (t *Transport) baseFor(service string) *http.Transport {
	base := t.options.Base.Clone()
	base.TLSClientConfig = orDefault(base.TLSClientConfig, &tls.Config{})
	base.TLSClientConfig.ServerName = orDefault(base.TLSClientConfig.ServerName, service)
	// A clone offers HTTP/2 if the original does, but only speaks it if it is forced to.
	base.ForceAttemptHTTP2 = contains(base.TLSClientConfig.NextProtos, "h2")
	return base
}

func (t *Transport) discover(service string, r *route) {
	defer close(r.started)
	options := t.options.Discover
	if t.options.CacheDir != "" {
		options.CacheFile = filepath.Join(t.options.CacheDir, service+".json")
	}
	ctx := observe.With(t.ctx, func(err error, _ bool) { r.lastErr.Store(&err) })
	if r.discovery, r.err = t.client.Discover(ctx, service, options); r.err != nil {
		// The next request tries again.
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.routes, service)
	}
}
