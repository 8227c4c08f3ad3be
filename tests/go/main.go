// Command go-client tests Roster from Go, using stubs generated from proto/ by Debian's protoc. It registers an
// instance, keeps the lease alive for a while, and checks that List returns the instance. It then lets the lease
// expire. A watch must report both the registration and the removal.
//
// The program prints one line per step. If a step fails, it exits with an error.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/golang/protobuf/ptypes"
	"google.golang.org/grpc"

	rosterv1 "roster/v1"
)

const (
	serviceName = "go-client"
	ttl         = 2 * time.Second
	// Timeout for the whole run, which renews the lease for three TTLs and then waits for it to expire.
	runTimeout = 45 * time.Second
)

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: go-client HOST:PORT")
		os.Exit(2)
	}
	if err := run(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "go-client:", err)
		os.Exit(1)
	}
}

func run(endpoint string) error {
	ctx, cancel := context.WithTimeout(context.Background(), runTimeout)
	defer cancel()
	connection, err := grpc.DialContext(ctx, endpoint, grpc.WithInsecure(), grpc.WithBlock())
	if err != nil {
		return fmt.Errorf("connect to %s: %w", endpoint, err)
	}
	defer connection.Close()
	registry := rosterv1.NewRegistryClient(connection)
	leases := rosterv1.NewLeasesClient(connection)

	changes, err := startWatch(ctx, registry)
	if err != nil {
		return err
	}
	instance, err := register(ctx, registry)
	if err != nil {
		return err
	}
	if err := waitForChange(ctx, changes, rosterv1.Change_PUT); err != nil {
		return err
	}
	fmt.Println("watch reported the registration")

	if err := keepAlive(ctx, leases, instance.GetLeaseId(), 3*ttl); err != nil {
		return err
	}
	if err := checkListed(ctx, registry, instance.GetKey().GetId()); err != nil {
		return err
	}
	if err := waitForChange(ctx, changes, rosterv1.Change_REMOVE); err != nil {
		return err
	}
	fmt.Println("watch reported the removal")
	return nil
}

func selector() *rosterv1.Selector {
	return &rosterv1.Selector{
		Scope: &rosterv1.Selector_Services{Services: &rosterv1.Services{Names: []string{serviceName}}},
	}
}

// startWatch opens a watch, waits for the initial snapshot, and returns a channel of subsequent changes.
func startWatch(ctx context.Context, registry rosterv1.RegistryClient) (<-chan *rosterv1.Change, error) {
	stream, err := registry.Watch(ctx, &rosterv1.WatchRequest{Selector: selector()})
	if err != nil {
		return nil, fmt.Errorf("open the watch: %w", err)
	}
	for {
		message, err := stream.Recv()
		if err != nil {
			return nil, fmt.Errorf("receive the snapshot: %w", err)
		}
		if message.GetKind() != rosterv1.WatchResponse_SNAPSHOT {
			return nil, fmt.Errorf("unexpected first watch message: got %v, want SNAPSHOT", message.GetKind())
		}
		if !message.GetMore() {
			fmt.Println("watching after revision", message.GetPosition().GetRevision())
			break
		}
	}
	changes := make(chan *rosterv1.Change, 16)
	go func() {
		defer close(changes)
		for {
			message, err := stream.Recv()
			if err != nil {
				return
			}
			for _, change := range message.GetChanges() {
				changes <- change
			}
		}
	}()
	return changes, nil
}

func register(ctx context.Context, registry rosterv1.RegistryClient) (*rosterv1.Instance, error) {
	response, err := registry.Register(ctx, &rosterv1.RegisterRequest{
		Instance: &rosterv1.Instance{
			Key:     &rosterv1.InstanceKey{Service: serviceName},
			Address: "127.0.0.1",
			Ports:   []*rosterv1.Port{{Name: "http", Number: 8080, Protocol: "http"}},
			Tags:    []string{"go"},
		},
		Hold: &rosterv1.RegisterRequest_OwnLease{
			OwnLease: &rosterv1.OwnLease{Ttl: ptypes.DurationProto(ttl)},
		},
	})
	if err != nil {
		return nil, fmt.Errorf("register: %w", err)
	}
	fmt.Println("registered", response.GetInstance().GetKey().GetId(), "under lease", response.GetInstance().GetLeaseId())
	return response.GetInstance(), nil
}

// keepAlive renews the lease on one stream, four times per TTL.
func keepAlive(ctx context.Context, leases rosterv1.LeasesClient, lease int64, duration time.Duration) error {
	stream, err := leases.KeepAlive(ctx)
	if err != nil {
		return fmt.Errorf("open the keep-alive stream: %w", err)
	}
	renewals := int64(0)
	for end := time.Now().Add(duration); time.Now().Before(end); {
		renewals++
		if err := stream.Send(&rosterv1.RenewRequest{Seq: renewals, LeaseIds: []int64{lease}}); err != nil {
			return fmt.Errorf("send renewal %d: %w", renewals, err)
		}
		response, err := stream.Recv()
		if err != nil {
			return fmt.Errorf("receive renewal %d: %w", renewals, err)
		}
		if response.GetSeq() != renewals || len(response.GetResults()) != 1 {
			return fmt.Errorf("unexpected response to renewal %d: %v", renewals, response)
		}
		if outcome := response.GetResults()[0].GetOutcome(); outcome != rosterv1.RenewResult_RENEWED {
			return fmt.Errorf("renewal %d: %v", renewals, outcome)
		}
		time.Sleep(ttl / 4)
	}
	if err := stream.CloseSend(); err != nil {
		return fmt.Errorf("close the keep-alive stream: %w", err)
	}
	fmt.Println("kept alive with", renewals, "renewals")
	return nil
}

func checkListed(ctx context.Context, registry rosterv1.RegistryClient, id string) error {
	response, err := registry.List(ctx, &rosterv1.ListRequest{Selector: selector()})
	if err != nil {
		return fmt.Errorf("list: %w", err)
	}
	for _, instance := range response.GetInstances() {
		if instance.GetKey().GetId() == id {
			fmt.Println("listed", len(response.GetInstances()), "at revision", response.GetHeader().GetRevision())
			return nil
		}
	}
	return fmt.Errorf("list at revision %d doesn't contain %s", response.GetHeader().GetRevision(), id)
}

// waitForChange receives changes until one has the given kind.
func waitForChange(ctx context.Context, changes <-chan *rosterv1.Change, kind rosterv1.Change_Kind) error {
	for {
		select {
		case change, open := <-changes:
			if !open {
				return fmt.Errorf("watch ended while waiting for a %v change", kind)
			}
			if change.GetKind() == kind {
				return nil
			}
		case <-ctx.Done():
			return fmt.Errorf("wait for a %v change: %w", kind, ctx.Err())
		}
	}
}
