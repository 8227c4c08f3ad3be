// Greeter is the server and the caller in the tests of rolling deployments. Both run until SIGTERM.
//
//	greeter serve http|grpc SERVICE NAME PORT    answers each call with its name, after a second
//	greeter call http|pick|grpc SERVICE          prints the answer or the error of each call
//	greeter report http|raw SERVICE              calls one at a time, and reports as tests/clients/caller.py does
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"roster.invalid/roster"
	_ "roster.invalid/roster/rostergrpc"
)

const (
	callDuration   = time.Second
	callInterval   = 20 * time.Millisecond
	reportInterval = 3 * time.Millisecond
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	client := must(roster.NewClient(roster.Config{}))
	defer client.Close()
	if protocol, service := os.Args[2], os.Args[3]; os.Args[1] == "serve" {
		serve(ctx, client, protocol, service, os.Args[4], os.Args[5])
	} else if os.Args[1] == "report" {
		report(ctx, newCaller(ctx, client, protocol, service))
	} else {
		callSteadily(ctx, newCaller(ctx, client, protocol, service))
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func serve(ctx context.Context, client *roster.Client, protocol, service, name, port string) {
	listener := must(net.Listen("tcp", "127.0.0.1:"+port))
	if protocol == "grpc" {
		server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			time.Sleep(callDuration)
			return stream.SendMsg(wrapperspb.String(name))
		}))
		go server.Serve(listener)
		defer server.GracefulStop()
	} else {
		server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			time.Sleep(callDuration)
			fmt.Fprint(w, name)
		})}
		go server.Serve(listener)
		defer server.Shutdown(context.Background())
	}
	registration := must(client.Register(ctx, service, roster.RegisterOptions{Port: listener.Addr().(*net.TCPAddr).Port}))
	<-ctx.Done()
	if err := registration.Drain(context.Background()); err != nil {
		log.Print(err)
	}
}

func newCaller(ctx context.Context, client *roster.Client, protocol, service string) func() (string, error) {
	switch protocol {
	case "grpc":
		conn := must(grpc.Dial("roster:///"+service, grpc.WithInsecure()))
		return func() (string, error) {
			var name wrapperspb.StringValue
			err := conn.Invoke(context.Background(), "/Greeter/Hello", wrapperspb.String(""), &name)
			return name.Value, err
		}
	case "raw":
		conn := must(grpc.Dial("roster:///"+service, grpc.WithInsecure()))
		return func() (name string, err error) {
			err = conn.Invoke(context.Background(), "/Greeter/Hello", nil, &name, grpc.ForceCodec(textCodec{}))
			return name, err
		}
	case "http":
		transport := must(client.NewTransport(roster.TransportOptions{}))
		return func() (string, error) { return post(transport, service) }
	}
	// Each call has a new connection and is never repeated, so a single pick of a closed port is a failure.
	transport := &http.Transport{DisableKeepAlives: true}
	discovery := must(client.Discover(ctx, service, roster.DiscoverOptions{}))
	return func() (string, error) {
		pick, err := discovery.Pick()
		if err != nil {
			return "", err
		}
		name, err := post(transport, pick.Address)
		pick.Done(err)
		return name, err
	}
}

func post(transport http.RoundTripper, host string) (string, error) {
	response, err := (&http.Client{Transport: transport}).Post("http://"+host, "text/plain", strings.NewReader("hello"))
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	name, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return "", errors.New(response.Status)
	}
	return string(name), err
}

// textCodec sends empty messages and receives plain text, as tests/clients/greeter.py expects.
type textCodec struct{}

func (textCodec) Name() string                { return "text" }
func (textCodec) Marshal(any) ([]byte, error) { return nil, nil }

func (textCodec) Unmarshal(data []byte, text any) error {
	*text.(*string) = string(data)
	return nil
}

func report(ctx context.Context, call func() (string, error)) {
	for begin := time.Now(); ctx.Err() == nil; time.Sleep(reportInterval) {
		line := map[string]any{"started_at": time.Since(begin).Seconds(), "greeter": nil, "error": nil}
		if name, err := call(); err != nil {
			line["error"] = err.Error()
		} else {
			line["greeter"] = name
		}
		line["ended_at"] = time.Since(begin).Seconds()
		fmt.Println(string(must(json.Marshal(line))))
	}
}

func callSteadily(ctx context.Context, call func() (string, error)) {
	var inFlight sync.WaitGroup
	for ; ctx.Err() == nil; time.Sleep(callInterval) {
		inFlight.Add(1)
		go func() {
			defer inFlight.Done()
			if name, err := call(); err != nil {
				fmt.Println("error:", err)
			} else {
				fmt.Println(name)
			}
		}()
	}
	inFlight.Wait()
}
