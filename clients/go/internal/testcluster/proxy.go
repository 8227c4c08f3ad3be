package testcluster

import (
	"bytes"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"roster.invalid/roster"
)

// Proxy is the only way from its client to the first node. It records the requests, and can interfere with them.
type Proxy struct {
	// Client calls the node through the proxy, and Direct without it. They share a namespace.
	Client, Direct *roster.Client
	// Address and Namespace are the settings of Client.
	Address, Namespace string
	// Connections is the number of open connections, and Accepted that of all so far.
	Connections, Accepted atomic.Int32

	server *httptest.Server
	node   *httputil.ReverseProxy

	mu          sync.Mutex
	requests    []*Request
	interceptor Interceptor
}

// Request is a request that the proxy has received.
type Request struct {
	Path, Body string
	Header     http.Header
	HasEnded   atomic.Bool
}

// Interceptor may delay a request, or change its body. It returns a status to respond with, or 0 to forward it.
type Interceptor func(path string, body *string) (status int)

// NewProxy starts a proxy, or skips the test.
func NewProxy(t *testing.T) *Proxy {
	node, _, _ := strings.Cut(endpoints(t), ",")
	p := &Proxy{Namespace: newNamespace(), node: httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: node})}
	p.node.Transport = &http.Transport{DisableKeepAlives: true}
	p.node.ErrorLog = log.New(io.Discard, "", 0)
	p.server = httptest.NewUnstartedServer(p)
	p.server.Config.ConnState = p.countConnection
	p.server.Start()
	t.Cleanup(p.server.Close)
	t.Cleanup(p.Disconnect)
	p.Address = p.server.Listener.Addr().String()
	p.Direct, p.Client = newClient(t, node, p.Namespace), newClient(t, p.Address, p.Namespace)
	return p
}

func (p *Proxy) countConnection(_ net.Conn, state http.ConnState) {
	if state == http.StateNew {
		p.Accepted.Add(1)
		p.Connections.Add(1)
	} else if state == http.StateClosed {
		p.Connections.Add(-1)
	}
}

func (p *Proxy) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	data, _ := io.ReadAll(req.Body)
	body := string(data)
	if strings.Contains(body, "withHostAddresses") {
		req.Body = io.NopCloser(strings.NewReader(body))
		p.node.ServeHTTP(w, req)
		return
	}
	// The client would otherwise learn the node's own address.
	if strings.HasSuffix(req.URL.Path, "/ListMembers") {
		http.Error(w, "hidden", http.StatusServiceUnavailable)
		return
	}
	record := &Request{Path: req.URL.Path, Body: body, Header: req.Header.Clone()}
	defer record.HasEnded.Store(true)
	p.mu.Lock()
	p.requests = append(p.requests, record)
	intercept := p.interceptor
	p.mu.Unlock()
	if intercept != nil {
		if status := intercept(req.URL.Path, &body); status != 0 {
			http.Error(w, fmt.Sprint("intercepted with ", status), status)
			return
		}
	}
	req.Body, req.ContentLength = io.NopCloser(bytes.NewBufferString(body)), int64(len(body))
	p.node.ServeHTTP(w, req)
}

// Intercept passes the following requests to an interceptor, which may be nil.
func (p *Proxy) Intercept(interceptor Interceptor) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.interceptor = interceptor
}

// Disconnect closes the client's connections.
func (p *Proxy) Disconnect() { p.server.CloseClientConnections() }

// Requests returns the requests so far whose paths end with a suffix.
func (p *Proxy) Requests(suffix string) (requests []*Request) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, req := range p.requests {
		if strings.HasSuffix(req.Path, suffix) {
			requests = append(requests, req)
		}
	}
	return requests
}
