package roster_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"roster.invalid/roster"
	. "roster.invalid/roster/internal/testcluster"
)

func echo(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	fmt.Fprintf(w, "%s %s %s", r.Proto, r.Host, body)
}

func serve(t *testing.T, client *roster.Client, handler http.HandlerFunc) *httptest.Server {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	Register(t, client, roster.RegisterOptions{Address: "127.0.0.1", Port: Port(server.Listener)})
	return server
}

func newHTTPClient(t *testing.T, client *roster.Client, options roster.DiscoverOptions, base *http.Transport) *http.Client {
	transport, err := client.NewTransport(roster.TransportOptions{Discover: options, Base: base})
	Check(t, err)
	return &http.Client{Transport: transport}
}

// wantEcho sends a body that can be read only once.
func wantEcho(t *testing.T, caller *http.Client, url, want string) {
	t.Helper()
	body, writer := io.Pipe()
	go func() {
		_, err := io.WriteString(writer, "hello")
		writer.CloseWithError(err)
	}()
	response, err := caller.Post(url, "text/plain", body)
	Check(t, err)
	defer response.Body.Close()
	if got, err := io.ReadAll(response.Body); string(got) != want || response.Request.URL.String() != url {
		t.Fatalf("got %q and %v from %s, want %q", got, err, response.Request.URL, want)
	}
}

func TestRequestMovesOnAfterAFailureToConnect(t *testing.T) {
	client := NewClient(t)
	live := serve(t, client, echo)
	serve(t, client, echo).Close()
	Register(t, client, roster.RegisterOptions{Address: "unresolvable.invalid", Port: 1})
	noDNS := func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("no DNS") }
	dialer := &net.Dialer{Resolver: &net.Resolver{PreferGo: true, Dial: noDNS}}
	var failures atomic.Int32
	dial := func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dialer.DialContext(ctx, network, address)
		if err != nil {
			failures.Add(1)
		}
		return conn, err
	}
	caller := newHTTPClient(t, client, roster.DiscoverOptions{Policy: roster.RoundRobin}, &http.Transport{DialContext: dial})
	for i := 0; i < 10; i++ {
		wantEcho(t, caller, "http://web/", "HTTP/1.1 web hello")
	}
	if failures.Load() != 2 {
		t.Errorf("got %d failed dials, want one for each dead instance", failures.Load())
	}
	wantEcho(t, caller, live.URL, fmt.Sprintf("HTTP/1.1 %s hello", live.Listener.Addr()))
	if _, err := caller.Get("http://empty/"); !errors.Is(err, roster.ErrNoInstance) {
		t.Errorf("got %v", err)
	}
}

func TestSentRequestIsNotRepeated(t *testing.T) {
	client := NewClient(t)
	var requests atomic.Int32
	for i := 0; i < 2; i++ {
		serve(t, client, func(http.ResponseWriter, *http.Request) {
			requests.Add(1)
			panic(http.ErrAbortHandler)
		})
	}
	_, err := newHTTPClient(t, client, roster.DiscoverOptions{}, nil).Post("http://web/", "", strings.NewReader("pay"))
	if err == nil || requests.Load() != 1 {
		t.Errorf("got %v after %d requests", err, requests.Load())
	}
}

func TestCertificateMustNameTheService(t *testing.T) {
	client := NewClient(t)
	server := httptest.NewUnstartedServer(http.HandlerFunc(echo))
	server.EnableHTTP2 = true
	server.StartTLS()
	defer server.Close()
	certified := server.Certificate().DNSNames[0]
	for _, service := range []string{certified, "other"} {
		_, err := client.Register(ctx, service, roster.RegisterOptions{Address: "127.0.0.1", Port: Port(server.Listener)})
		Check(t, err)
	}
	caller := newHTTPClient(t, client, roster.DiscoverOptions{}, server.Client().Transport.(*http.Transport))
	wantEcho(t, caller, "https://"+certified, "HTTP/2.0 "+certified+" hello")
	if _, err := caller.Get("https://other/"); err == nil || !strings.Contains(err.Error(), "not other") {
		t.Errorf("got %v", err)
	}
}

func TestOpenResponseCountsAsLoad(t *testing.T) {
	client := NewClient(t)
	serve(t, client, echo)
	serve(t, client, http.NotFound)
	caller := newHTTPClient(t, client, roster.DiscoverOptions{Policy: roster.LeastLoad}, nil)
	status := func() int {
		response, err := caller.Get("http://web/")
		Check(t, err)
		defer response.Body.Close()
		return response.StatusCode
	}
	open, err := caller.Get("http://web/")
	Check(t, err)
	for i := 0; i < 20; i++ {
		if status() == open.StatusCode {
			t.Fatal("the busy instance got a call")
		}
	}
	open.Body.Close()
	Eventually(t, open.StatusCode, status)
}
