package roster

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"
)

const (
	messageMaxBytes = 64 << 20
	errorMaxBytes   = 1 << 20
)

var acceptEvents = http.Header{"Accept": {"text/event-stream"}}

// node calls one node over HTTP/1.1. Each call has a connection to itself.
type node struct {
	all       *nodes
	endpoint  endpoint
	name      *hostName // Nil unless the endpoint has a host name.
	clusterID string    // Set for a learned member, whose address may later belong to an unrelated cluster.
	pool      *pool
	shared    *multiplexer

	failedAt           atomic.Pointer[time.Time]
	needsAddressAsHost atomic.Bool
}

func newNode(all *nodes, at endpoint, clusterID string) *node {
	n := &node{all: all, endpoint: at, clusterID: clusterID}
	if at.scheme != "unix" && net.ParseIP(at.host) == nil {
		n.name = &hostName{host: at.host}
	}
	n.pool, n.shared = newPool(all.ctx, n.dial), newMultiplexer(n)
	return n
}

// attempt makes one attempt of a unary call with the client's patience, and adjusts that.
func (n *node) attempt(ctx context.Context, req request, result response) error {
	return n.attemptWithin(ctx, req, n.all.patience.at(now()), result)
}

func (n *node) attemptWithin(ctx context.Context, req request, timeout time.Duration, result response) error {
	sentAt := now()
	err := n.call(ctx, req, timeout, result)
	n.all.observe(ctx, err, since(sentAt) > lateAfter)
	return err
}

// call waits for the response to a unary request. If it gives up, the request runs on to save its connection.
func (n *node) call(ctx context.Context, req request, timeout time.Duration, result response) error {
	attempt, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var data []byte
	done := make(chan error, 1)
	go func() {
		body, err := n.open(attempt, req)
		if err == nil {
			data, err = io.ReadAll(io.LimitReader(body, messageMaxBytes))
			body.Close()
		}
		done <- err
	}()
	select {
	case err := <-done:
		if err == nil {
			return n.decode(data, result)
		}
		if attempt.Err() == nil {
			return n.explain(err)
		}
	case <-attempt.Done():
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return n.giveUp(timeout)
}

type observedReader struct {
	io.Reader
	onRead func()
}

func (r observedReader) Read(buffer []byte) (int, error) {
	r.onRead()
	return r.Reader.Read(buffer)
}

// readEvents returns the error that ends a stream. If only one of its watches ends, it calls onCanceled.
func (n *node) readEvents(body io.Reader, receive func(*event) error, onCanceled func(data []byte, err error)) error {
	token := n.all.credentials.token(tokenReloadInterval)
	lines := bufio.NewScanner(body)
	lines.Buffer(nil, messageMaxBytes)
	name := ""
	for lines.Scan() && lines.Err() == nil {
		field, value, _ := bytes.Cut(lines.Bytes(), []byte(": "))
		switch string(field) {
		case "":
			name = ""
		case "event":
			name = string(value)
		case "data":
			if name == "failed" {
				return n.parseError(http.StatusServiceUnavailable, value, token)
			}
			if name == "canceled" {
				onCanceled(value, n.parseError(http.StatusServiceUnavailable, value, token))
				continue
			}
			var message event
			if err := n.decode(value, &message); err != nil {
				return err
			}
			if err := receive(&message); err != nil {
				return err
			}
		}
	}
	if err := lines.Err(); err != nil {
		return err
	}
	return newError(unavailable, "%s closed the watch", n.endpoint)
}

func (n *node) decode(data []byte, result response) error {
	if err := json.Unmarshal(data, result); err != nil {
		return newError(unavailable, "invalid response from %s: %w", n.endpoint, err)
	}
	// Another server's JSON must not pass for an empty list.
	if result.common().Header.ClusterID == "" {
		return newError(unavailable, "invalid response from %s: it names no cluster", n.endpoint)
	}
	n.all.known.onResponse(result.common())
	return nil
}

// open returns the body of a successful response.
func (n *node) open(ctx context.Context, req request) (io.ReadCloser, error) {
	token, byAddress := n.all.credentials.token(tokenReloadInterval), n.needsAddressAsHost.Load()
	body, err := n.send(ctx, req, token, byAddress)
	// Without a token, a node wants an IP address in place of a name that it doesn't know, because of browsers. The
	// name comes first, since a proxy may need it.
	if Reason(err) == "NOT_ALLOWED" && token == "" && n.name != nil && !byAddress {
		if body, err = n.send(ctx, req, token, true); err == nil {
			n.needsAddressAsHost.Store(true)
		}
	}
	return body, err
}

func (n *node) send(ctx context.Context, req request, token string, byAddress bool) (io.ReadCloser, error) {
	response, err := n.roundTrip(ctx, req, token, byAddress)
	for err == errClosedWhileIdle {
		response, err = n.roundTrip(ctx, req, token, byAddress)
	}
	if err != nil {
		return nil, err
	}
	if response.StatusCode == http.StatusOK {
		return response.Body, nil
	}
	defer response.Body.Close()
	data, err := io.ReadAll(io.LimitReader(response.Body, errorMaxBytes))
	if err != nil {
		return nil, err
	}
	return nil, n.parseError(response.StatusCode, data, token)
}

func (n *node) roundTrip(ctx context.Context, req request, token string, byAddress bool) (*http.Response, error) {
	conn, err := n.pool.take(ctx)
	if err != nil {
		return nil, err
	}
	message, err := n.newRequest(ctx, req, token, byAddress)
	if err != nil {
		n.pool.release(conn, true)
		return nil, err
	}
	if req.onSend != nil {
		req.onSend()
	}
	return conn.roundTrip(message)
}

func (n *node) newRequest(ctx context.Context, req request, token string, byAddress bool) (*http.Request, error) {
	var body bytes.Buffer
	if req.body != nil {
		if err := json.NewEncoder(&body).Encode(req.body); err != nil {
			return nil, err
		}
	}
	message, err := http.NewRequestWithContext(ctx, req.method, n.endpoint.url()+req.path, &body)
	if err != nil {
		return nil, err
	}
	message.Header.Set("Content-Type", "application/json")
	if deadline, ok := ctx.Deadline(); ok {
		leftMs := time.Until(deadline).Milliseconds()
		if leftMs < 1 {
			leftMs = 1
		}
		message.Header.Set("Connect-Timeout-Ms", fmt.Sprint(leftMs))
	}
	for name, values := range req.header {
		message.Header[name] = values
	}
	if byAddress {
		message.Host = net.JoinHostPort(n.name.state().connected, n.endpoint.port)
	}
	if token != "" {
		message.Header.Set("Authorization", "Bearer "+token)
	}
	return message, nil
}

// parseError converts an error response, in the form of the REST routes or of the Connect protocol.
func (n *node) parseError(status int, data []byte, sentToken string) error {
	failedAt := now()
	n.failedAt.Store(&failedAt)
	var body struct {
		Code, Reason, Message string
		Details               struct {
			Metadata struct{ Incarnation json.Number }
		}
	}
	// Connect's details have another type, and a proxy may send anything. Such fields stay empty.
	_ = json.Unmarshal(data, &body)
	if body.Reason == "" {
		err := newError(unavailable, "%s returned status %d: %.200q", n.endpoint, status, bytes.TrimSpace(data))
		if contains([]int{http.StatusUnauthorized, http.StatusForbidden, http.StatusNotImplemented}, status) {
			err.kind = rejected
		}
		return err
	}
	err := newError(rejected, "%s: %s", body.Reason, body.Message)
	if err.reason = body.Reason; err.reason == "OVERLOADED" {
		n.all.patience.onTimeout(failedAt)
		n.all.markWorking()
	}
	err.incarnation, _ = body.Details.Metadata.Incarnation.Int64()
	hasNewToken := isAboutToken(err) && n.all.credentials.token(0) != sentToken
	if contains(temporaryCodes, strings.ToUpper(body.Code)) || body.Reason == "FORMAT_NOT_ACTIVE" || hasNewToken {
		err.kind = unavailable
	}
	return err
}

var temporaryCodes = []string{"UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "INTERNAL"}

func isAboutToken(err error) bool {
	return Reason(err) == "TOKEN_INVALID" || Reason(err) == "NOT_ALLOWED"
}

// explain converts the error of a connection.
func (n *node) explain(err error) error {
	if _, isConverted := err.(*callError); isConverted {
		return err
	}
	kind := unreachable
	if os.IsTimeout(err) {
		kind = slow
	}
	return newError(kind, "connection to %s failed: %w", n.endpoint, err)
}

// giveUp returns the error for a node that has been silent for too long.
func (n *node) giveUp(timeout time.Duration) error {
	return newError(slow, "no response from %s within %s", n.endpoint, timeout)
}
