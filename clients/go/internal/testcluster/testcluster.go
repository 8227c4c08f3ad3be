// Package testcluster connects tests to the cluster in ROSTER_TEST_ENDPOINTS.
package testcluster

import (
	"context"
	"fmt"
	"net"
	"os"
	"testing"
	"time"

	"roster.invalid/roster"
)

// NewClient returns a client with a namespace of its own, or skips the test.
func NewClient(t *testing.T) *roster.Client { return newClient(t, endpoints(t), newNamespace()) }

func endpoints(t *testing.T) string {
	endpoints := os.Getenv("ROSTER_TEST_ENDPOINTS")
	if endpoints == "" {
		t.Skip("ROSTER_TEST_ENDPOINTS is not set")
	}
	return endpoints
}

func newNamespace() string { return fmt.Sprint("go-", time.Now().UnixNano()) }

func newClient(t *testing.T, endpoints, namespace string) *roster.Client {
	client, err := roster.NewClient(roster.Config{Endpoints: endpoints, Namespace: namespace})
	Check(t, err)
	t.Cleanup(func() { Check(t, client.Close()) })
	return client
}

// ClosedAddress returns an address that refuses connections. The local end of a connection keeps its port reserved.
func ClosedAddress(t *testing.T) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	Check(t, err)
	t.Cleanup(func() { listener.Close() })
	conn, err := net.Dial("tcp", listener.Addr().String())
	Check(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn.LocalAddr().String()
}

// Register registers an instance of the service web.
func Register(t *testing.T, client *roster.Client, options roster.RegisterOptions) *roster.Registration {
	t.Helper()
	registration, err := client.Register(context.Background(), "web", options)
	Check(t, err)
	return registration
}

// Port returns the port of a TCP listener.
func Port(listener net.Listener) int { return listener.Addr().(*net.TCPAddr).Port }

// Check ends the test if there is an error.
func Check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// Eventually waits until the probe returns the wanted value.
func Eventually[T comparable](t *testing.T, want T, probe func() T) {
	t.Helper()
	deadline := time.Now().Add(time.Minute)
	for got := probe(); got != want; got = probe() {
		if time.Now().After(deadline) {
			t.Fatalf("got %v, want %v", got, want)
		}
		time.Sleep(10 * time.Millisecond)
	}
}
