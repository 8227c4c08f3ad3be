// Command register_and_watch registers an instance of the service "hello" and watches the service, until SIGINT or
// SIGTERM.
//
// Usage: register_and_watch ID
//
// docs/use/grpc.md shows how to build it, and docs/use/writing-a-client.md explains its rules.
package main

import (
	"context"
	cryptorand "crypto/rand"
	"errors"
	"fmt"
	"log"
	"math/rand"
	"os"
	"os/signal"
	"regexp"
	"sort"
	"strings"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "example.com/hello/roster/v1" // the generated stubs, under the path of your module
)

const (
	service = "hello"
	ttl     = 5 * time.Second
	// A node that can't commit a renewal says so after a quarter of the TTL.
	callTimeout      = 1500 * time.Millisecond
	progressInterval = 500 * time.Millisecond
	// The watch leaves a node that is silent for this long, or whose state is this old.
	watchTimeout      = 2 * time.Second
	deregisterTimeout = 5 * time.Second
)

// connection is a connection to one node at a time.
type connection struct {
	endpoints []string
	current   int
	channel   *grpc.ClientConn
}

// retry tries one node after the other, until attempt succeeds or fails permanently, or ctx ends.
func (c *connection) retry(ctx context.Context, attempt func() error) error {
	for ctx.Err() == nil {
		if c.channel == nil {
			channel, err := grpc.Dial(c.endpoints[c.current], grpc.WithInsecure())
			if err != nil {
				return err
			}
			c.channel = channel
		}
		err := attempt()
		if err == nil || isPermanent(err) || ctx.Err() != nil {
			return err
		}
		log.Printf("leaving %s: %v", c.endpoints[c.current], err)
		// A new channel connects at once, whereas an old one backs off for up to 120 s.
		c.channel.Close()
		c.channel = nil
		c.current = (c.current + 1) % len(c.endpoints)
		sleep(ctx, time.Duration(50+rand.Intn(200))*time.Millisecond)
	}
	return ctx.Err()
}

// call retries a unary call, with a deadline for each attempt.
func (c *connection) call(ctx context.Context, attempt func(context.Context) error) error {
	return c.retry(ctx, func() error {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		return attempt(ctx)
	})
}

// isPermanent reports whether all nodes would return the same error.
func isPermanent(err error) bool {
	switch status.Code(err) {
	case codes.InvalidArgument, codes.FailedPrecondition, codes.OutOfRange,
		codes.Unimplemented, codes.Unauthenticated, codes.PermissionDenied:
		return true
	}
	return false
}

func keepRegistered(ctx context.Context, node *connection, instance *pb.Instance) error {
	for {
		registered, err := register(ctx, node, instance)
		if err != nil {
			return err
		}
		fmt.Println("registered with lease", registered.Instance.LeaseId)
		if err := renewUntilGone(ctx, node, registered); err != nil {
			return err
		}
	}
}

func register(ctx context.Context, node *connection, instance *pb.Instance) (*pb.RegisterResponse, error) {
	// All attempts have the same request id, so at most one of them is applied.
	request := &pb.RegisterRequest{
		Instance:  instance,
		Hold:      &pb.RegisterRequest_OwnLease{OwnLease: &pb.OwnLease{Ttl: durationpb.New(ttl)}},
		RequestId: newRequestID(),
	}
	var response *pb.RegisterResponse
	err := node.call(ctx, func(ctx context.Context) (err error) {
		response, err = pb.NewRegistryClient(node.channel).Register(ctx, request)
		return err
	})
	return response, err
}

// renewUntilGone returns nil when the instance must be registered again.
func renewUntilGone(ctx context.Context, node *connection, registered *pb.RegisterResponse) error {
	request := &pb.RenewRequest{LeaseIds: []int64{registered.Instance.LeaseId}}
	for {
		var response *pb.RenewResponse
		err := node.call(ctx, func(ctx context.Context) (err error) {
			response, err = pb.NewLeasesClient(node.channel).Renew(ctx, request)
			if err == nil && response.Results[0].Outcome == pb.RenewResult_UNCONFIRMED {
				return errors.New("renewal not confirmed")
			}
			return err
		})
		if err != nil {
			return err
		}
		result := response.Results[0]
		isOtherCluster := response.Header.ClusterId != registered.Header.ClusterId
		if isOtherCluster || result.Outcome == pb.RenewResult_NOT_FOUND || result.Instances == 0 {
			return nil
		}
		sleep(ctx, response.RenewAfter.AsDuration())
	}
}

func deregister(node *connection, instance *pb.Instance) error {
	ctx, cancel := context.WithTimeout(context.Background(), deregisterTimeout)
	defer cancel()
	request := &pb.DeregisterRequest{Key: instance.Key, Incarnation: instance.Incarnation, RequestId: newRequestID()}
	return node.call(ctx, func(ctx context.Context) error {
		_, err := pb.NewRegistryClient(node.channel).Deregister(ctx, request)
		return err
	})
}

// watch prints the serving instances whenever they change.
func watch(ctx context.Context, node *connection) error {
	view := map[string]*pb.Instance{}
	request := &pb.WatchRequest{
		Selector: &pb.Selector{
			Scope:   &pb.Selector_Services{Services: &pb.Services{Names: []string{service}}},
			Serving: true,
		},
		ProgressInterval: durationpb.New(progressInterval),
		MaxAge:           durationpb.New(watchTimeout),
	}
	return node.retry(ctx, func() error { return followStream(ctx, node, request, view) })
}

// followStream updates the view and the request's position until the stream fails.
func followStream(ctx context.Context, node *connection, request *pb.WatchRequest, view map[string]*pb.Instance) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silence := time.AfterFunc(watchTimeout, cancel)
	defer silence.Stop()
	stream, err := pb.NewRegistryClient(node.channel).Watch(ctx, request)
	if err != nil {
		return err
	}
	var step []*pb.Change
	for {
		message, err := stream.Recv()
		if ctx.Err() != nil {
			return errors.New("no message in time")
		}
		if err != nil {
			return err
		}
		silence.Reset(watchTimeout)
		step = append(step, message.Changes...)
		if message.More {
			continue
		}
		if message.Kind == pb.WatchResponse_SNAPSHOT || message.Kind == pb.WatchResponse_CHANGES {
			applyStep(view, message.Kind, step)
			step = nil
		}
		request.Start = &pb.WatchRequest_After{After: message.Position} // the next stream resumes here
	}
}

func applyStep(view map[string]*pb.Instance, kind pb.WatchResponse_Kind, changes []*pb.Change) {
	if kind == pb.WatchResponse_SNAPSHOT {
		for id := range view {
			delete(view, id)
		}
	}
	for _, change := range changes {
		switch change.Kind {
		case pb.Change_PUT:
			view[change.Instance.Key.Id] = change.Instance
		case pb.Change_REMOVE:
			delete(view, change.Removed.Id)
		}
	}
	var ids []string
	for id := range view {
		ids = append(ids, id)
	}
	sort.Strings(ids)
	fmt.Printf("%v: %v\n", kind, ids)
}

func newRequestID() string {
	var id [16]byte
	if _, err := cryptorand.Read(id[:]); err != nil {
		log.Fatal(err)
	}
	return fmt.Sprintf("%x", id)
}

func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
}

// parseEndpoints parses a list such as "a:7400,b:7400,7401", in which a bare port belongs to the preceding host.
func parseEndpoints(text string) []string {
	pattern := regexp.MustCompile(`^(?:([^/]+):)?(\d+)$`)
	var endpoints []string
	var host string
	for _, item := range strings.Split(text, ",") {
		match := pattern.FindStringSubmatch(strings.TrimSpace(item))
		if match != nil && match[1] != "" {
			host = match[1]
		}
		if match == nil || host == "" {
			log.Fatalf("invalid endpoint %q: expected host:port", item)
		}
		endpoints = append(endpoints, host+":"+match[2])
	}
	return endpoints
}

func main() {
	log.SetFlags(0)
	rand.Seed(time.Now().UnixNano()) // before Go 1.20, all processes would have the same jitter
	if len(os.Args) != 2 {
		log.Fatal("usage: register_and_watch ID")
	}
	text := os.Getenv("ROSTER_ENDPOINTS")
	if text == "" {
		text = "127.0.0.1:7400,7401,7402"
	}
	endpoints := parseEndpoints(text)
	instance := &pb.Instance{
		Key:         &pb.InstanceKey{Service: service, Id: os.Args[1]},
		Address:     "127.0.0.1",
		Ports:       []*pb.Port{{Name: "http", Number: 8080}},
		Incarnation: time.Now().UnixNano(),
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	go func() {
		if err := watch(ctx, &connection{endpoints: endpoints}); ctx.Err() == nil {
			log.Fatal("cannot watch: ", err)
		}
	}()
	owner := &connection{endpoints: endpoints}
	if err := keepRegistered(ctx, owner, instance); ctx.Err() == nil {
		log.Fatal("cannot stay registered: ", err)
	}
	if err := deregister(owner, instance); err != nil {
		log.Fatal("cannot deregister: ", err)
	}
	fmt.Println("deregistered")
}
