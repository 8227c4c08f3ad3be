package roster

import (
	"context"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"roster.invalid/roster/internal/observe"
)

// DiscoverOptions configures a discovery. All fields are optional.
type DiscoverOptions struct {
	// Tags, Version and Metadata select the instances that have all of them.
	Tags     []string
	Version  string
	Metadata map[string]string
	// Datacenter names the datacenter to read, or is "any" to fail over while no local instance serves.
	Datacenter string
	// Policy is Weighted by default.
	Policy Policy
	// Zone is preferred while it has a reachable instance.
	Zone string
	// PortName selects the port to call. The default is each instance's first port.
	PortName string
	// CacheFile stores the list, so that the program can start while the cluster is unavailable.
	CacheFile string
	// EmptyGrace keeps the last list for this long after the service has become empty.
	EmptyGrace time.Duration
}

// Discovery is a live list of a service's serving instances. It keeps the last list while the cluster is unavailable.
// Only Close does I/O.
type Discovery struct {
	client   *Client
	selector selector
	view     *view
	cancel   context.CancelFunc
	running  sync.WaitGroup
	isClosed atomic.Bool
}

// Discover waits for the list of a service, which may be empty, and follows it in the background. If the cluster has
// no quorum, it starts from a node's stale list.
func (c *Client) Discover(ctx context.Context, service string, options DiscoverOptions) (*Discovery, error) {
	d, err := c.newDiscovery(service, options)
	if err != nil {
		return nil, err
	}
	start := newStartup(d, observe.From(ctx))
	_, listed := d.view.read()
	follower := &follower{nodes: c.nodes, selector: d.selector, view: d.view, turn: c.turns.join(), start: start}
	tasks := []func(context.Context){follower.run}
	if options.CacheFile != "" {
		var cache *cacheFile
		if cache, start.cached, err = openCache(options.CacheFile, d.selector, c.logf); err != nil {
			return nil, err
		}
		if info, err := os.Stat(cache.path); err == nil {
			start.cachedAt = info.ModTime()
		}
		// The start waits for the first write, so that even a short-lived program leaves a cache file.
		written := make(chan struct{}, 1)
		listed = written
		tasks = append(tasks, func(ctx context.Context) { cache.follow(ctx, d.view, written) })
	}
	stopped := d.start(tasks)
	if err = c.track(d); err == nil {
		err = start.wait(ctx, listed, stopped)
	}
	if err != nil {
		d.Close()
		return nil, fmt.Errorf("cannot discover %s: %w", service, err)
	}
	return d, nil
}

func (c *Client) newDiscovery(service string, options DiscoverOptions) (*Discovery, error) {
	selector, err := newSelector(c.namespace, service, options)
	if err != nil {
		return nil, err
	}
	policy := orDefault(options.Policy, Weighted)
	if !contains([]Policy{Weighted, RoundRobin, LeastLoad}, policy) {
		return nil, fmt.Errorf("invalid policy %q: expected %s, %s or %s", policy, Weighted, RoundRobin, LeastLoad)
	}
	if options.EmptyGrace < 0 {
		return nil, fmt.Errorf("invalid EmptyGrace %s: it is negative", options.EmptyGrace)
	}
	balancer := newBalancer(policy, options.Zone, options.PortName)
	view := &view{balancer: balancer, emptyGrace: options.EmptyGrace, changed: make(chan struct{})}
	return &Discovery{client: c, selector: selector, view: view}, nil
}

func (d *Discovery) start(tasks []func(context.Context)) (stopped <-chan struct{}) {
	var ctx context.Context
	ctx, d.cancel = context.WithCancel(d.client.nodes.ctx)
	d.running.Add(len(tasks))
	for _, task := range tasks {
		go func(task func(context.Context)) {
			defer d.running.Done()
			task(ctx)
		}(task)
	}
	return ctx.Done()
}

// Pick chooses an instance for one call, in constant time. Call [Pick.Done] when the call has ended.
func (d *Discovery) Pick() (Pick, error) {
	if d.isClosed.Load() {
		return Pick{}, fmt.Errorf("the discovery of %s is %w", d.selector.Service, ErrClosed)
	}
	if pick, ok := d.view.balancer.pick(); ok {
		return pick, nil
	}
	err := fmt.Errorf("service %q has %w", d.selector.Service, ErrNoInstance)
	if name := d.view.balancer.portName; name != "" {
		err = fmt.Errorf("%w with a port named %q", err, name)
	}
	return Pick{}, err
}

// Instances returns the serving instances, ordered by id.
func (d *Discovery) Instances() []*Instance {
	return cloneSlice(d.view.instances())
}

// Changed returns a channel that is closed when the list may have changed. To miss nothing, call it before Instances.
func (d *Discovery) Changed() <-chan struct{} {
	_, changed := d.view.read()
	return changed
}

// Age returns an upper bound on the age of the list. There is none for a list from the cache file or from a node that
// doesn't know its age, and for a moment after a change of datacenters.
func (d *Discovery) Age() (age time.Duration, known bool) {
	list, _ := d.view.read()
	if list.currentAt.IsZero() {
		return 0, false
	}
	return since(list.currentAt), true
}

// Datacenter returns the datacenter of the list. It is empty without that option, and for a list from the cache file.
func (d *Discovery) Datacenter() string {
	list, _ := d.view.read()
	return list.datacenter
}

// Close stops following the service. It always returns nil.
func (d *Discovery) Close() error {
	d.isClosed.Store(true)
	d.cancel()
	d.running.Wait()
	d.client.untrack(d)
	return nil
}
