package roster

// One goroutine sends all writes of a registration in order, and repeats each until a node responds. Otherwise, a
// delayed request could overwrite a newer record. It only registers again if the lease is gone, because that undoes
// an operator's changes.

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"time"

	"roster.invalid/roster/internal/choose"
)

const (
	detectInterval         = 500 * time.Millisecond
	addressCheckInterval   = 5 * time.Second
	successorCheckInterval = time.Second
	// A survivor exceeds its successor's incarnation by so little that any process that starts later still wins.
	returnStepMin, returnStepMax = 2, 1000
)

func (r *Registration) run(ctx context.Context) {
	defer close(r.done)
	var err error
	switch {
	case !r.client.registers:
		<-ctx.Done()
	case r.detectsAddress:
		err = r.followAddress(ctx)
	default:
		err = r.stayRegistered(ctx)
	}
	if ctx.Err() != nil {
		r.locked(func() { r.state, r.err = StateClosed, nil })
		return
	}
	err = fmt.Errorf("cannot register %s: %w", r, err)
	r.locked(func() { r.state, r.err, r.sent = StateFailed, err, nil })
	if r.isInBackground() {
		r.client.logf("roster: %v", err)
	}
}

func (r *Registration) locked(action func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	action()
}

// isInBackground reports whether Register no longer waits for an outcome.
func (r *Registration) isInBackground() bool { return r.noWait || r.hasRegistered() }

// followAddress stays registered at each address that the host has in turn.
func (r *Registration) followAddress(ctx context.Context) error {
	address := r.nextAddress(ctx, "", detectInterval)
	for ctx.Err() == nil {
		r.moveTo(address)
		atAddress, cancel := context.WithCancel(ctx)
		next := make(chan string, 1)
		go func(current string) {
			next <- r.nextAddress(atAddress, current, lesser(addressCheckInterval, r.ttl/3))
			cancel()
		}(address)
		err := r.stayRegistered(atAddress)
		cancel()
		if address = <-next; details(err).kind == rejected {
			return err
		}
	}
	return ctx.Err()
}

// nextAddress waits until the host has another address in place of the current one.
func (r *Registration) nextAddress(ctx context.Context, current string, interval time.Duration) string {
	for ; ctx.Err() == nil; sleep(ctx, interval, nil) {
		if current != "" && hostHasAddress(current) {
			continue
		}
		if current != "" {
			r.client.nodes.hostAddress.Store(nil)
		}
		address, err := r.client.nodes.detectAddress(ctx, r.shouldRetry)
		// While the network is down, only a node on this host has a route.
		if err == nil && address != current && (current == "" || !net.ParseIP(address).IsLoopback()) {
			return address
		}
		if current == "" && ctx.Err() == nil {
			r.locked(func() { r.err = err })
		}
	}
	return current
}

func (r *Registration) moveTo(address string) {
	if old := r.Address(); old != "" {
		r.client.logf("roster: this host has lost the address %s; moving %s to %s", old, r, address)
		r.client.nodes.disconnect()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	// An explicit id keeps its incarnation, or the move would take the id back from a successor.
	if r.derivesID && r.record.Address != "" {
		// The clock may have been set back.
		r.record.Incarnation += returnStepMin
		if clock := time.Now().UnixNano(); clock > r.record.Incarnation {
			r.record.Incarnation = clock
		}
	}
	r.record.Address, r.err = address, nil
	if r.derivesID {
		r.record.Key.ID = r.record.defaultID()
		r.cleanup.Add(1)
		go func(old *record) {
			defer r.cleanup.Done()
			// If this fails, the old record expires.
			_ = r.deregister(old, "", closeTimeout)
		}(r.sent)
		r.sent = nil
	}
}

// stayRegistered returns after a final rejection, or when ctx ends.
func (r *Registration) stayRegistered(ctx context.Context) error {
	for {
		own := r.current()
		l, err := r.register(ctx, own.Incarnation, "")
		hasSuccessor := Reason(err) == "FENCED" && details(err).incarnation > own.Incarnation
		// A process that has never been registered may be the successor of one whose clock was ahead.
		if hasSuccessor && (own.Key.ID == own.defaultID() || !r.hasRegistered()) {
			l, err = r.outliveSuccessor(ctx, err)
		}
		if err != nil {
			return err
		}
		r.client.renewer.add(l)
		err = r.sendChanges(ctx, l)
		r.client.renewer.remove(l)
		r.locked(func() { r.state = StateRegistering })
		if err != nil {
			return err
		}
	}
}

// register sends the record with all pending changes, so that a drained instance never returns to service.
func (r *Registration) register(ctx context.Context, incarnation int64, condition string) (*lease, error) {
	r.mu.Lock()
	wanted, included := r.record, len(r.changes)
	for _, c := range r.changes {
		wanted = wanted.with(c.update)
	}
	wanted.Incarnation = incarnation
	r.sent, r.isWaiting = &wanted, false
	r.mu.Unlock()

	// Unlike the RPC, the REST route returns the details of FENCED as JSON.
	key := wanted.Key
	path := fmt.Sprintf("/v1/services/%s/%s?namespace=%s&ttl=%dms", key.Service, key.ID, key.Namespace, r.ttl.Milliseconds())
	req := request{method: http.MethodPut, path: path + condition, body: wanted}
	req.header = http.Header{"Idempotency-Key": {newRequestID()}}
	var result struct {
		envelope
		Instance record
	}
	// A retry may return the result of the first attempt, so the lease is counted from that one.
	sentAt := now()
	if err := r.client.nodes.call(ctx, req, &result, r.shouldRetry); err != nil {
		return nil, err
	}
	r.client.nodes.markWorking()
	l := &lease{id: result.Instance.LeaseID, clusterID: result.Header.ClusterID, ttl: r.ttl, ended: make(chan error, 1)}
	l.sentAt.Store(&sentAt)

	r.mu.Lock()
	defer r.mu.Unlock()
	r.record.Incarnation, r.lease, r.state, r.err = incarnation, l, StateRegistered, nil
	r.finishChanges(included, result.Header.Revision, nil)
	if !r.hasRegistered() {
		close(r.registered)
	}
	return l, nil
}

// outliveSuccessor registers again once no other process has the id. Only one process can listen at the address in a
// default id, so a successor that has gone has left that address to this one.
func (r *Registration) outliveSuccessor(ctx context.Context, fenced error) (*lease, error) {
	r.client.logf("roster: another process has registered %s; waiting until it is gone: %v", r, fenced)
	get := rpc("Registry/Get", object{"key": r.current().Key})
	for ; ctx.Err() == nil; sleep(ctx, lesser(successorCheckInterval, r.ttl/3), nil) {
		r.mu.Lock()
		r.isWaiting, r.sent, r.err = true, nil, fenced
		r.finishChanges(len(r.changes), 0, nil)
		r.mu.Unlock()
		err := r.client.nodes.call(ctx, get, &envelope{}, r.mayRecover)
		if err == nil && !r.isInBackground() {
			return nil, fenced
		}
		if err == nil {
			continue
		}
		if Reason(err) != "INSTANCE_NOT_FOUND" {
			return nil, err
		}
		// A drained process would serve nobody, and fence a successor that is only paused.
		if r.current().Status == StatusDraining {
			continue
		}
		step := returnStepMin + choose.Below(returnStepMax-returnStepMin)
		l, err := r.register(ctx, details(fenced).incarnation+int64(step), "&expect=0")
		if Reason(err) == "FENCED" {
			fenced = err
		} else if Reason(err) != "REVISION_MISMATCH" {
			return l, err
		}
	}
	return nil, ctx.Err()
}

// sendChanges returns nil when the instance must be registered again.
func (r *Registration) sendChanges(ctx context.Context, l *lease) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case rejection := <-l.ended:
			return rejection
		case <-r.wake:
		}
		var pending []*change
		r.locked(func() { pending = r.changes })
		for _, c := range pending {
			var result envelope
			err := r.client.nodes.call(ctx, r.current().updateRequest(c.update), &result, r.shouldRetry)
			if Reason(err) == "INSTANCE_NOT_FOUND" || Reason(err) == "FENCED" {
				return nil
			}
			if err != nil && Reason(err) != "INVALID_FIELD" {
				return err
			}
			if err == nil {
				r.client.nodes.markWorking()
			}
			r.mu.Lock()
			r.err = nil
			r.finishChanges(1, result.Header.Revision, err)
			r.mu.Unlock()
		}
	}
}

// mayRecover also accepts the rejection of a token file that used to work.
func (r *Registration) mayRecover(err error) bool {
	return isTemporary(err) || r.hasRegistered() && r.client.nodes.isCorrectable(err)
}

func (r *Registration) shouldRetry(err error) bool {
	r.locked(func() { r.err = moreUseful(r.err, err) })
	return r.mayRecover(err)
}

// deregister removes a record, which may be nil. It gives up at once if no node accepts connections.
func (r *Registration) deregister(sent *record, failure string, timeout time.Duration) error {
	if sent == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	refusals := 0
	shouldRetry := func(err error) bool {
		if refusals++; details(err).kind != unreachable {
			refusals = 0
		}
		return isTemporary(err) && refusals < r.client.nodes.count()
	}
	body := sent.write()
	if failure != "" {
		body["failure"] = failure
	}
	err := r.client.nodes.call(ctx, rpc("Registry/Deregister", body), &envelope{}, shouldRetry)
	if err == nil {
		r.client.nodes.markWorking()
	}
	if Reason(err) == "FENCED" {
		return nil
	}
	return err
}
