package roster

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"sync"
	"time"
)

const (
	// A node has this long to finish a handshake, and to respond to a call that has timed out.
	silenceTimeout = 20 * time.Second
	idleTimeout    = 90 * time.Second
	// A failover doesn't trust a connection that has been silent for this long.
	trustedSilence = 10 * time.Second
	// The limit for a node's idle connections, and for those with a call.
	connectionsMax = 16
)

var errClosedWhileIdle = errors.New("the connection was closed while it was idle")

// pool holds the HTTP/1.1 connections to a node. A handshake costs a node far more than a call, so a timeout ends
// neither a dial nor a request that has been sent, and both finish into the pool. It makes one dial at a time, and none
// while the node owes the response to a call that has timed out. An http.Transport would dial for each waiting request.
type pool struct {
	ctx  context.Context // Ends with the client.
	dial func(context.Context) (net.Conn, error)

	mu        sync.Mutex
	isDialing bool
	idle      []*connection                   // The last one is used first, so that spare ones expire.
	calls     map[*connection]context.Context // The connections with a unary request.
	waiting   []chan offer                    // The last one is served first, so a renewal passes a burst of writes.
}

type offer struct {
	conn *connection
	err  error
}

type connection struct {
	net.Conn
	pool    *pool
	reader  *bufio.Reader
	expiry  *time.Timer // Runs while the connection is idle.
	wasIdle bool
	idleAt  time.Time
}

func newPool(ctx context.Context, dial func(context.Context) (net.Conn, error)) *pool {
	return &pool{ctx: ctx, dial: dial, calls: map[*connection]context.Context{}}
}

// take waits for a free connection. It returns none after ctx has ended, so an abandoned write is never sent.
func (p *pool) take(ctx context.Context) (*connection, error) {
	offered := make(chan offer, 1)
	p.mu.Lock()
	p.waiting = append(p.waiting, offered)
	p.serve()
	p.mu.Unlock()
	var got offer
	select {
	case got = <-offered:
	case <-ctx.Done():
		p.mu.Lock()
		p.waiting = filter(p.waiting, func(other chan offer) bool { return other != offered })
		p.mu.Unlock()
		if len(offered) > 0 {
			got = <-offered
		}
	}
	if ctx.Err() == nil {
		return got.conn, got.err
	}
	if got.conn != nil {
		p.release(got.conn, true)
	}
	return nil, ctx.Err()
}

// serve gives idle connections to the waiting requests, and dials if some remain. The caller holds the mutex.
func (p *pool) serve() {
	for len(p.waiting) > 0 && len(p.idle) > 0 {
		conn := pop(&p.idle)
		conn.expiry.Stop()
		pop(&p.waiting) <- offer{conn: conn}
	}
	if len(p.waiting) == 0 || p.isDialing || len(p.calls) >= connectionsMax {
		return
	}
	for _, call := range p.calls {
		if hasExpired(call) {
			return
		}
	}
	p.isDialing = true
	go p.connect()
}

func (p *pool) connect() {
	ctx, cancel := context.WithTimeout(p.ctx, silenceTimeout)
	defer cancel()
	conn, err := p.dial(ctx)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isDialing = false
	if err == nil {
		p.keep(&connection{Conn: conn, pool: p, reader: bufio.NewReader(conn), wasIdle: len(p.waiting) == 0})
		p.serve()
	}
	for err != nil && len(p.waiting) > 0 {
		pop(&p.waiting) <- offer{err: err}
	}
}

// keep makes a connection idle. The caller holds the mutex.
func (p *pool) keep(conn *connection) {
	if p.ctx.Err() != nil || len(p.idle) >= connectionsMax {
		conn.discard()
		return
	}
	conn.idleAt = now()
	conn.expiry = time.AfterFunc(idleTimeout, func() {
		p.closeIdle(func(other *connection) bool { return other == conn })
	})
	p.idle = append(p.idle, conn)
}

func (p *pool) release(conn *connection, isReusable bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.calls, conn)
	if conn.wasIdle = true; isReusable {
		p.keep(conn)
	} else {
		conn.discard()
	}
	p.serve()
}

func (p *pool) closeIdle(isChosen func(*connection) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, conn := range filter(p.idle, isChosen) {
		conn.expiry.Stop()
		conn.discard()
	}
	p.idle = filter(p.idle, func(conn *connection) bool { return !isChosen(conn) })
}

// disconnect closes the connections that no call or stream is waiting on.
func (p *pool) disconnect() { p.closeSilent(0) }

// closeSilent is like disconnect, but keeps the idle ones that were used within the given time.
func (p *pool) closeSilent(silence time.Duration) {
	p.closeIdle(func(conn *connection) bool { return since(conn.idleAt) >= silence })
	p.mu.Lock()
	defer p.mu.Unlock()
	for conn, call := range p.calls {
		if call.Err() != nil {
			conn.discard()
		}
	}
}

// discard closes the connection in the background, because TLS first writes to it.
func (c *connection) discard() { go c.Close() }

// roundTrip sends a request, and releases the connection after an error or with the response's body. A request with a
// deadline is a call, which outlives its context. Any other is a stream, which ends with it.
func (c *connection) roundTrip(message *http.Request) (*http.Response, error) {
	ctx, body := message.Context(), &responseBody{conn: c}
	deadline, isCall := ctx.Deadline()
	if isCall {
		c.pool.mu.Lock()
		c.pool.calls[c] = ctx
		if time.Until(deadline) < silenceTimeout {
			deadline = time.Now().Add(silenceTimeout)
		}
		c.pool.mu.Unlock()
	} else {
		body.stopClosing = closeOnCancel(ctx, c)
	}
	c.SetDeadline(deadline)
	// A node may reject a request without reading all of it, so only the response shows whether it has failed.
	writeErr := message.Write(c)
	_, err := c.reader.Peek(1)
	if os.IsTimeout(err) {
		// The other connections may be dead too, and each would take as long to find out.
		c.pool.disconnect()
	} else if err != nil && c.wasIdle {
		err = errClosedWhileIdle
	}
	var response *http.Response
	for err == nil && (response == nil || response.StatusCode < http.StatusOK) {
		response, err = http.ReadResponse(c.reader, message)
	}
	if err != nil {
		body.Close()
		return nil, err
	}
	body.reader, body.isLast = response.Body, response.Close || writeErr != nil
	response.Body = body
	return response, nil
}

// responseBody returns its connection to the pool if it has been read to the end.
type responseBody struct {
	conn            *connection
	reader          io.Reader
	stopClosing     func() bool // Nil for a call.
	isLast, isAtEnd bool
}

func (b *responseBody) Read(buffer []byte) (int, error) {
	count, err := b.reader.Read(buffer)
	b.isAtEnd = err == io.EOF
	return count, err
}

func (b *responseBody) Close() error {
	isOpen := b.stopClosing == nil || b.stopClosing()
	b.conn.pool.release(b.conn, isOpen && b.isAtEnd && !b.isLast)
	return nil
}

// closeOnCancel closes a connection when ctx ends, until stop is called. That reports whether it is still open.
func closeOnCancel(ctx context.Context, conn net.Conn) (stop func() bool) {
	stopped, isOpen := make(chan struct{}), make(chan bool, 1)
	go func() {
		select {
		case <-stopped:
			isOpen <- true
		case <-ctx.Done():
			isOpen <- false
			conn.Close()
		}
	}()
	return func() bool {
		close(stopped)
		return <-isOpen
	}
}
