package roster

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"
)

const (
	// An address has this long to accept a connection if there are others to try.
	addressTimeout     = 500 * time.Millisecond
	followNameInterval = 500 * time.Millisecond
	// A connection follows its host name for this long after an error. This exceeds every backoff.
	followAfterError = 3 * time.Second
)

// dial opens a connection to the node, with TLS if it needs that.
func (n *node) dial(ctx context.Context) (net.Conn, error) {
	conn, err := n.connect(ctx)
	if err != nil {
		return nil, err
	}
	// A single endpoint may be a load balancer, behind which only a new connection leads to another node.
	if len(n.all.configured) == 1 && n.clusterID == "" {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, n.all.patience.at(now()))
		defer cancel()
	}
	expected := n.clusterID
	if expected == "" && n.name != nil {
		expected = n.all.known.expectedAt(n.name.state())
	}
	if n.endpoint.scheme == "https" {
		secure := tls.Client(conn, n.all.credentials.tlsConfig(n.endpoint.host))
		conn, err = secure, secure.HandshakeContext(ctx)
	}
	if err == nil && expected != "" {
		if err = n.checkCluster(ctx, conn, expected); err != nil {
			n.all.known.onMismatch()
		}
	}
	if err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}

func (n *node) addresses(ctx context.Context) ([]string, error) {
	if n.name == nil {
		return []string{n.endpoint.host}, nil
	}
	return n.name.resolve(ctx)
}

func (n *node) connect(ctx context.Context) (conn net.Conn, err error) {
	if n.endpoint.scheme == "unix" {
		return new(net.Dialer).DialContext(ctx, "unix", n.endpoint.host)
	}
	addresses, err := n.addresses(ctx)
	for i, address := range addresses {
		// The kernel accepts connections even for a busy node, so this needs less time than the handshake.
		dialer := net.Dialer{Timeout: n.all.patience.at(now())}
		if i < len(addresses)-1 {
			dialer.Timeout = addressTimeout
		}
		if conn, err = dialer.DialContext(ctx, "tcp", net.JoinHostPort(address, n.endpoint.port)); err != nil {
			continue
		}
		if n.name != nil {
			n.name.setConnected(address)
			open, cancel := context.WithCancel(n.all.ctx)
			conn = &followedConn{conn, cancel}
			go n.followName(open, conn, address)
		}
		break
	}
	return conn, err
}

// checkCluster fails unless a new connection leads to the expected cluster, so that no write reaches another one.
func (n *node) checkCluster(ctx context.Context, conn net.Conn, expected string) error {
	defer closeOnCancel(ctx, conn)()
	message, err := n.newRequest(ctx, listMembers, n.all.credentials.token(0), n.needsAddressAsHost.Load())
	if err != nil {
		return err
	}
	if err := message.Write(conn); err != nil {
		return err
	}
	response, err := http.ReadResponse(bufio.NewReader(conn), message)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	var members envelope
	err = json.NewDecoder(io.LimitReader(response.Body, messageMaxBytes)).Decode(&members)
	if err != nil || response.StatusCode != http.StatusOK {
		return fmt.Errorf("cannot identify its cluster: status %s", response.Status)
	}
	if lineage(members.Header.ClusterID) != lineage(expected) {
		return fmt.Errorf("it belongs to cluster %s, not %s", members.Header.ClusterID, expected)
	}
	return nil
}

// followName closes a connection whose name has moved, but only if there is a sign of trouble: a wrong answer from
// DNS must not break a connection that works.
func (n *node) followName(open context.Context, conn net.Conn, address string) {
	openedAt := now()
	for sleep(open, followNameInterval, nil) {
		failedAt := n.failedAt.Load()
		if (failedAt == nil || since(*failedAt) > followAfterError) && !n.all.known.isInDoubt() {
			continue
		}
		sleep(open, lookupPatience, n.name.refresh())
		if known := n.name.state(); known.hasAnsweredSince(openedAt) && !contains(known.addresses, address) {
			conn.Close()
		}
	}
}

type followedConn struct {
	net.Conn
	stopFollowing context.CancelFunc
}

func (c *followedConn) Close() error {
	c.stopFollowing()
	return c.Conn.Close()
}
