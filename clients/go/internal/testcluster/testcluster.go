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
func NewClient(t *testing.T) *roster.Client {
	endpoints := os.Getenv("ROSTER_TEST_ENDPOINTS")
	if endpoints == "" {
		t.Skip("ROSTER_TEST_ENDPOINTS is not set")
	}
	client, err := roster.NewClient(roster.Config{Endpoints: endpoints, Namespace: fmt.Sprint("go-", time.Now().UnixNano())})
	Check(t, err)
	t.Cleanup(func() { Check(t, client.Close()) })
	return client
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
