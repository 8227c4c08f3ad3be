// Package rostergrpc lets grpc-go call the services in a Roster cluster. After importing it, a channel to
// "roster:///payments" follows that service, and balances calls by weight. It finds the cluster through the ROSTER_*
// variables, unless it has the option [WithClient].
package rostergrpc

import (
	"context"
	"fmt"
	"net/url"
	"reflect"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/attributes"
	"google.golang.org/grpc/resolver"

	"roster.invalid/roster"
)

const (
	// Scheme is the scheme of targets.
	Scheme = "roster"

	serviceConfig = `{"loadBalancingConfig": [{"` + BalancerName + `": {}}]}`
	retryInterval = time.Second
)

func init() { resolver.Register(&resolverBuilder{}) }

// WithClient makes a channel discover its service with this client and these options. Without a PortName, calls go to
// the port named "grpc", or else to the first one. The only Policy is Weighted. Close the channel before the client.
func WithClient(client *roster.Client, options roster.DiscoverOptions) grpc.DialOption {
	return grpc.WithResolvers(&resolverBuilder{client, options})
}

type resolverBuilder struct {
	client  *roster.Client // If nil, each channel has its own.
	options roster.DiscoverOptions
}

func (*resolverBuilder) Scheme() string { return Scheme }

func (b *resolverBuilder) Build(target resolver.Target, cc resolver.ClientConn, _ resolver.BuildOptions) (resolver.Resolver, error) {
	authority, service := splitTarget(target)
	if authority != "" || service == "" || strings.ContainsAny(service, "/:?") {
		return nil, fmt.Errorf("invalid target %q: expected roster:///SERVICE", "roster://"+authority+"/"+service)
	}
	if policy := b.options.Policy; policy != "" && policy != roster.Weighted {
		return nil, fmt.Errorf("invalid policy %q: a gRPC channel only supports %s", policy, roster.Weighted)
	}
	client := b.client
	if client == nil {
		var err error
		if client, err = roster.NewClient(roster.Config{}); err != nil {
			return nil, err
		}
	}
	ctx, cancel := context.WithCancel(context.Background())
	r := &serviceResolver{cc: cc, service: service, options: b.options, cancel: cancel}
	go func() {
		r.run(ctx, client)
		if b.client == nil {
			client.Close()
		}
	}()
	return r, nil
}

// splitTarget uses reflection, because old and new versions of grpc-go have no field of Target in common.
func splitTarget(target resolver.Target) (authority, endpoint string) {
	fields := reflect.ValueOf(target)
	field := fields.FieldByName("URL")
	if !field.IsValid() {
		return fields.FieldByName("Authority").String(), fields.FieldByName("Endpoint").String()
	}
	parsed := field.Interface().(url.URL)
	return parsed.Host, strings.TrimPrefix(parsed.RequestURI(), "/")
}

type serviceResolver struct {
	cc      resolver.ClientConn
	service string
	options roster.DiscoverOptions
	cancel  context.CancelFunc
	// addresses holds the last ones that were sent. Old versions of grpc-go compare their attributes by pointer.
	addresses map[process]resolver.Address
}

// process identifies a server. A restart gets a new connection, without the backoff of the old one.
type process struct {
	address     string
	incarnation int64
}

type incarnationKey struct{}

// ResolveNow does nothing, because the resolver sends each change when it happens.
func (r *serviceResolver) ResolveNow(resolver.ResolveNowOptions) {}

func (r *serviceResolver) Close() { r.cancel() }

func (r *serviceResolver) run(ctx context.Context, client *roster.Client) {
	for ctx.Err() == nil {
		discovery, err := client.Discover(ctx, r.service, r.options)
		if err == nil {
			r.follow(ctx, discovery)
		} else if ctx.Err() == nil {
			r.cc.ReportError(err)
		}
		select {
		case <-ctx.Done():
		case <-time.After(retryInterval):
		}
	}
}

func (r *serviceResolver) follow(ctx context.Context, discovery *roster.Discovery) {
	defer discovery.Close()
	config := r.cc.ParseServiceConfig(serviceConfig)
	for ctx.Err() == nil {
		changed := discovery.Changed()
		list := newServerList(r.service, discovery.Instances(), r.options)
		state := resolver.State{ServiceConfig: config, Attributes: attributes.New(serverListKey{}, list)}
		state.Addresses = r.updateAddresses(list)
		r.cc.UpdateState(state)
		select {
		case <-ctx.Done():
		case <-changed:
		}
	}
}

func (r *serviceResolver) updateAddresses(list *serverList) (addresses []resolver.Address) {
	previous := r.addresses
	r.addresses = make(map[process]resolver.Address, len(list.servers))
	for hostPort, server := range list.servers {
		key := process{hostPort, server.incarnation}
		address, ok := previous[key]
		if !ok {
			address = resolver.Address{Addr: hostPort, Attributes: attributes.New(incarnationKey{}, server.incarnation)}
		}
		r.addresses[key] = address
		addresses = append(addresses, address)
	}
	return addresses
}
