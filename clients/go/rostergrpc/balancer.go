package rostergrpc

import (
	"errors"
	"sync/atomic"

	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/balancer/base"

	"roster.invalid/roster/internal/choose"
)

// BalancerName is the name of the weighted policy in a service config. The resolver selects it.
const BalancerName = "roster_weighted"

func init() { balancer.Register(balancerBuilder{}) }

type balancerBuilder struct{}

func (balancerBuilder) Name() string { return BalancerName }

func (balancerBuilder) Build(cc balancer.ClientConn, options balancer.BuildOptions) balancer.Balancer {
	p := &picker{}
	return &weightedBalancer{base.NewBalancerBuilder(BalancerName, p, base.Config{HealthCheck: true}).Build(cc, options), p}
}

// weightedBalancer leaves the connections to grpc-go's base balancer, which hides the differences between versions.
type weightedBalancer struct {
	balancer.Balancer
	picker *picker
}

func (b *weightedBalancer) UpdateClientConnState(state balancer.ClientConnState) error {
	list, ok := state.ResolverState.Attributes.Value(serverListKey{}).(*serverList)
	if !ok {
		b.ResolverError(errors.New("the policy " + BalancerName + " needs a target of the form roster:///SERVICE"))
		return balancer.ErrBadResolverState
	}
	// Old versions only build a picker when a connection changes its state.
	b.picker.servers = list.servers
	b.picker.rebuild()
	err := b.Balancer.UpdateClientConnState(state)
	if len(list.servers) == 0 {
		b.ResolverError(list.errIfEmpty)
		return nil
	}
	return err
}

// picker chooses among the servers that are listed and connected. grpc-go serializes all calls but those of Pick.
type picker struct {
	servers    map[string]server
	ready      map[balancer.SubConn]base.SubConnInfo
	candidates atomic.Pointer[candidates]
}

type candidates struct {
	conns   []balancer.SubConn
	weights choose.Table
}

func (p *picker) Build(info base.PickerBuildInfo) balancer.Picker {
	p.ready = info.ReadySCs
	p.rebuild()
	return p
}

func (p *picker) rebuild() {
	next := p.connected(true)
	if len(next.conns) == 0 {
		next = p.connected(false)
	}
	p.candidates.Store(next)
}

func (p *picker) connected(isPreferred bool) *candidates {
	var conns []balancer.SubConn
	var weights []int
	for conn, info := range p.ready {
		if server, ok := p.servers[info.Address.Addr]; ok && server.isPreferred == isPreferred {
			conns, weights = append(conns, conn), append(weights, server.weight)
		}
	}
	return &candidates{conns, choose.NewTable(weights)}
}

func (p *picker) Pick(balancer.PickInfo) (balancer.PickResult, error) {
	c := p.candidates.Load()
	if len(c.conns) == 0 {
		return balancer.PickResult{}, balancer.ErrNoSubConnAvailable
	}
	return balancer.PickResult{SubConn: c.conns[c.weights.Index()]}, nil
}
