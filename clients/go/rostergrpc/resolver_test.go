package rostergrpc_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/types/known/anypb"

	"roster.invalid/roster"
	. "roster.invalid/roster/internal/testcluster"
	"roster.invalid/roster/rostergrpc"
)

var ctx = context.Background()

func serve(t *testing.T, port int) (*grpc.Server, int) {
	listener, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port))
	Check(t, err)
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		return stream.SendMsg(&anypb.Any{})
	}))
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	return server, Port(listener)
}

type channel struct{ *grpc.ClientConn }

func dial(t *testing.T, client *roster.Client, options roster.DiscoverOptions, more ...grpc.DialOption) channel {
	return dialWith(t, append(more, rostergrpc.WithClient(client, options))...)
}

func dialWith(t *testing.T, options ...grpc.DialOption) channel {
	conn, err := grpc.Dial("roster:///web", append(options, grpc.WithInsecure())...)
	Check(t, err)
	t.Cleanup(func() { conn.Close() })
	return channel{conn}
}

func (c channel) call(options ...grpc.CallOption) error {
	return c.Invoke(ctx, "/Greeter/Hello", &anypb.Any{}, &anypb.Any{}, options...)
}

// port returns the port that answers a call, or 0.
func (c channel) port() int {
	var server peer.Peer
	if c.call(grpc.Peer(&server)) != nil {
		return 0
	}
	return server.Addr.(*net.TCPAddr).Port
}

// share returns the number of calls out of 200 that a port answers.
func (c channel) share(port int) (count int) {
	for i := 0; i < 200; i++ {
		if c.port() == port {
			count++
		}
	}
	return count
}

func (c channel) failsWith(text string) func() bool {
	return func() bool { return strings.Contains(fmt.Sprint(c.call()), text) }
}

func TestCallsFollowChangingWeights(t *testing.T) {
	client := NewClient(t)
	_, first := serve(t, 0)
	_, second := serve(t, 0)
	r := Register(t, client, roster.RegisterOptions{Port: first, Weight: roster.Ptr(10)})
	Register(t, client, roster.RegisterOptions{Port: second})
	c := dial(t, client, roster.DiscoverOptions{})
	Eventually(t, first, c.port)
	Eventually(t, true, func() bool { return c.share(second) > 160 })
	Check(t, r.Update(ctx, roster.Update{Weight: roster.Ptr(1000)}))
	Eventually(t, true, func() bool { return c.share(first) > 160 })
}

func TestZoneSpillsOverAndReturnsAfterARestart(t *testing.T) {
	client := NewClient(t)
	server, near := serve(t, 0)
	_, far := serve(t, 0)
	Register(t, client, roster.RegisterOptions{Port: near, Zone: "a"})
	Register(t, client, roster.RegisterOptions{Port: far, Zone: "b"})
	never := grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: time.Hour, MaxDelay: time.Hour}}
	c := dial(t, client, roster.DiscoverOptions{Zone: "a"}, grpc.WithConnectParams(never))
	Eventually(t, 200, func() int { return c.share(near) })
	server.Stop()
	Eventually(t, 200, func() int { return c.share(far) })
	serve(t, near)
	Register(t, client, roster.RegisterOptions{Port: near, Zone: "a"})
	Eventually(t, near, c.port)
}

func TestEmptyServiceFailsCallsUntilItHasAnInstance(t *testing.T) {
	client := NewClient(t)
	_, port := serve(t, 0)
	c := dial(t, client, roster.DiscoverOptions{})
	for i := 0; i < 2; i++ {
		Eventually(t, true, c.failsWith(`service "web" has no serving instance`))
		r := Register(t, client, roster.RegisterOptions{Port: port})
		Check(t, c.call(grpc.WaitForReady(true)))
		Check(t, r.Close())
	}
}

func TestPortIsChosenByName(t *testing.T) {
	client := NewClient(t)
	_, admin := serve(t, 0)
	_, main := serve(t, 0)
	Register(t, client, roster.RegisterOptions{Ports: []roster.Port{{Name: "admin", Number: admin}, {Name: "grpc", Number: main}}})
	Eventually(t, main, dial(t, client, roster.DiscoverOptions{}).port)
	Eventually(t, admin, dial(t, client, roster.DiscoverOptions{PortName: "admin"}).port)
	Eventually(t, true, dial(t, client, roster.DiscoverOptions{PortName: "other"}).failsWith(`port named "other"`))
}

func TestProgramCanUseItsOwnServiceConfig(t *testing.T) {
	config := `{"loadBalancingConfig": [{"roster_weighted": {}}],
		"methodConfig": [{"name": [{"service": "Greeter"}], "waitForReady": true, "timeout": "0.1s"}]}`
	c := dial(t, NewClient(t), roster.DiscoverOptions{}, grpc.WithDisableServiceConfig(), grpc.WithDefaultServiceConfig(config))
	Eventually(t, true, c.failsWith("DeadlineExceeded"))
}

// A second channel with the same options makes the same calls as one that leaves its idle mode, which old versions of
// grpc-go don't have.
func TestLastListOutlastsTheResolver(t *testing.T) {
	for _, source := range []string{"option", "variables"} {
		t.Run(source, func(t *testing.T) {
			proxy := NewProxy(t)
			var options []grpc.DialOption
			if source == "option" {
				options = append(options, rostergrpc.WithClient(proxy.Client, roster.DiscoverOptions{}))
			}
			t.Setenv("ROSTER_ENDPOINTS", proxy.Address)
			t.Setenv("ROSTER_NAMESPACE", proxy.Namespace)
			_, old := serve(t, 0)
			_, current := serve(t, 0)
			r := Register(t, proxy.Direct, roster.RegisterOptions{Port: old})
			first := dialWith(t, options...)
			Eventually(t, old, first.port)
			first.Close()

			proxy.Intercept(func(string, *string) int { return http.StatusServiceUnavailable })
			second := dialWith(t, options...)
			Check(t, second.call())
			Check(t, r.Close())
			Register(t, proxy.Direct, roster.RegisterOptions{Port: current})
			proxy.Intercept(nil)
			Eventually(t, 200, func() int { return second.share(current) })
		})
	}
}

func TestCallNamesTheNodeThatRefused(t *testing.T) {
	address := ClosedAddress(t)
	t.Setenv("ROSTER_ENDPOINTS", address)
	c := dialWith(t)
	for _, waits := range []bool{false, true} {
		brief, cancel := context.WithTimeout(ctx, 2*time.Second)
		err := c.Invoke(brief, "/Greeter/Hello", &anypb.Any{}, &anypb.Any{}, grpc.WaitForReady(waits))
		cancel()
		if text := fmt.Sprint(err); !strings.Contains(text, address) || strings.Contains(text, "DeadlineExceeded") != waits {
			t.Errorf("got %v", err)
		}
	}
}

func TestInvalidTargetOrOptionNamesTheCause(t *testing.T) {
	client := NewClient(t)
	for _, target := range []string{"roster://node/web", "roster:///shop/web", "roster:///web?tag=a"} {
		_, err := grpc.Dial(target, grpc.WithInsecure(), rostergrpc.WithClient(client, roster.DiscoverOptions{}))
		if !strings.Contains(fmt.Sprint(err), "expected roster:///SERVICE") {
			t.Errorf("%s: got %v", target, err)
		}
	}
	Eventually(t, true, dial(t, client, roster.DiscoverOptions{Datacenter: "a,b"}).failsWith("invalid datacenter"))
}
