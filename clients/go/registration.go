package roster

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"
)

const (
	defaultTTL   = 15 * time.Second
	closeTimeout = 5 * time.Second
	// A drain uses up the time of Close, except for this much. Docker kills a process 10 s after asking it to stop, and
	// the calls in flight need some of that time.
	closeTimeoutMin = time.Second
)

// State is the state of a registration.
type State string

// Only StateFailed and StateClosed are final.
const (
	StateRegistering State = "registering"
	StateRegistered  State = "registered"
	StateLost        State = "lost" // No renewal was acknowledged in time.
	StateFailed      State = "failed"
	StateClosed      State = "closed"
	StateDisabled    State = "disabled" // Registration is turned off.
)

// Registration keeps an instance registered until it is closed.
type Registration struct {
	client         *Client
	ttl            time.Duration
	detectsAddress bool
	derivesID      bool
	noWait         bool
	cancel         context.CancelFunc
	wake           chan struct{}
	registered     chan struct{} // Closed by the first successful Register.
	done           chan struct{}
	cleanup        sync.WaitGroup
	closeOnce      sync.Once
	closeErr       error

	mu      sync.Mutex
	record  record // The record without the changes.
	changes []*change
	state   State // Never StateLost, which depends on the time.
	lease   *lease
	err     error
	// isWaiting is set while a successor has the id.
	isWaiting bool
	// sent is the last record that was sent, for as long as the cluster may have it.
	sent *record
	// drainTime is the time that Drain has taken since the last Update of the status.
	drainTime time.Duration
}

// change is an update on its way to the cluster.
type change struct {
	update   Update
	done     chan struct{}
	revision int64 // Zero if there was no record to change.
	err      error
}

// Register registers an instance of a service, and renews its lease in the background.
func (c *Client) Register(ctx context.Context, service string, options RegisterOptions) (*Registration, error) {
	r, err := c.newRegistration(service, options)
	if err != nil {
		return nil, err
	}
	var running context.Context
	running, r.cancel = context.WithCancel(context.Background())
	if err := c.track(r); err != nil {
		return nil, err
	}
	go r.run(running)
	if !c.registers {
		c.logOff.Do(func() { c.logf("roster: registration is off; not registering %s", service) })
	}
	if options.NoWait || !c.registers {
		return r, nil
	}
	ctx, cancel := withDefaultTimeout(ctx)
	defer cancel()
	select {
	case <-r.registered:
		return r, nil
	case <-r.done:
		r.Close()
		return nil, r.finalError()
	case <-ctx.Done():
		// The record may exist, but the caller has no time left to wait for its removal.
		go r.Close()
		return nil, fmt.Errorf("cannot register %s: %w", r, gaveUp(ctx.Err(), c.nodes.cause(r.Err())))
	}
}

func (c *Client) newRegistration(service string, options RegisterOptions) (*Registration, error) {
	record, err := newRecord(c.namespace, service, options)
	if err != nil {
		return nil, err
	}
	r := &Registration{
		client:         c,
		ttl:            orDefault(options.TTL, defaultTTL).Round(time.Millisecond),
		detectsAddress: record.Address == "",
		derivesID:      options.ID == "",
		noWait:         options.NoWait,
		wake:           make(chan struct{}, 1),
		registered:     make(chan struct{}),
		done:           make(chan struct{}),
		record:         record,
		state:          StateRegistering,
	}
	if r.ttl < time.Second || r.ttl > 24*time.Hour {
		return nil, fmt.Errorf("invalid TTL %s: expected 1s to 24h, as in 30*time.Second", options.TTL)
	}
	if r.detectsAddress && !c.nodes.canDetectAddress() {
		return nil, errors.New("missing address: it can't be detected through a Unix socket")
	}
	if r.derivesID && !r.detectsAddress {
		r.record.Key.ID = record.defaultID()
	}
	if !c.registers {
		r.state = StateDisabled
	}
	return r, nil
}

// ID returns the id of the instance. A default id is empty until the address is known, and moves with it.
func (r *Registration) ID() string { return r.current().Key.ID }

// Address returns the host name or IP address that other programs connect to.
func (r *Registration) Address() string { return r.current().Address }

// String returns SERVICE/ID.
func (r *Registration) String() string {
	key := r.current().Key
	return strings.TrimSuffix(key.Service+"/"+key.ID, "/")
}

// State returns the current state.
func (r *Registration) State() State {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.state == StateRegistered && !r.lease.isValid() {
		return StateLost
	}
	return r.state
}

// Err returns the reason for StateFailed, or the last error of a write that is still being retried.
func (r *Registration) Err() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.err
}

// Done returns a channel that is closed when the registration has failed or is closed.
func (r *Registration) Done() <-chan struct{} { return r.done }

// Update changes the instance, and waits until the cluster has stored the change. After [ErrUnavailable], the change
// is still sent in the background.
func (r *Registration) Update(ctx context.Context, update Update) error {
	update, err := update.checked()
	if err != nil {
		return err
	}
	if update.Status != "" {
		r.locked(func() { r.drainTime = 0 })
	}
	ctx, cancel := withDefaultTimeout(ctx)
	defer cancel()
	if _, err := r.await(ctx, r.submit(update)); err != nil {
		return fmt.Errorf("cannot update %s: %w", r, err)
	}
	return nil
}

// Close deregisters the instance. Without a cluster, it returns an error within 5 s, and the lease expires. Together
// with [Registration.Drain], it takes at most 6 s. If it was deferred and a panic runs it, the history shows a failure,
// as after [Registration.Fail].
func (r *Registration) Close() error { return r.close(panicCause()) }

func (r *Registration) close(failure string) error {
	r.closeOnce.Do(func() {
		defer r.client.untrack(r)
		r.cancel()
		<-r.done
		r.mu.Lock()
		r.state = StateClosed
		sent := r.sent
		timeout := closeTimeout - lesser(r.drainTime, closeTimeout-closeTimeoutMin)
		r.mu.Unlock()
		if err := r.deregister(sent, failure, timeout); err != nil && r.hasRegistered() {
			r.closeErr = fmt.Errorf("cannot deregister %s; its lease will expire: %w", r, err)
		}
		r.cleanup.Wait()
	})
	return r.closeErr
}

func (r *Registration) current() record {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.record
}

func (r *Registration) hasRegistered() bool { return isClosed(r.registered) }

func (r *Registration) finalError() error {
	if err := r.Err(); err != nil {
		return err
	}
	return fmt.Errorf("the registration is %w", ErrClosed)
}

func (r *Registration) submit(update Update) *change {
	c := &change{update: update, done: make(chan struct{})}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.state == StateFailed || r.state == StateClosed {
		return c
	}
	r.changes = append(r.changes, c)
	if r.isWaiting || r.state == StateDisabled {
		r.finishChanges(len(r.changes), 0, nil)
	}
	notify(r.wake)
	return c
}

func (r *Registration) await(ctx context.Context, c *change) (revision int64, err error) {
	select {
	case <-c.done:
	case <-r.done:
		err = r.finalError()
	case <-ctx.Done():
		err = gaveUp(ctx.Err(), r.client.nodes.cause(r.Err()))
	}
	if isClosed(c.done) {
		return c.revision, c.err
	}
	return 0, err
}

// finishChanges reports the outcome of the oldest changes. The caller holds the mutex.
func (r *Registration) finishChanges(count int, revision int64, err error) {
	for _, c := range r.changes[:count] {
		if err == nil {
			r.record = r.record.with(c.update)
		}
		c.revision, c.err = revision, err
		close(c.done)
	}
	r.changes = r.changes[count:]
}
