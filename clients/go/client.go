// Package roster registers instances with a Roster cluster, follows services, and balances calls among their
// instances. Start with [NewClient]. All methods are safe for concurrent use.
//
// A context only limits the call that it is passed to: registrations and discoveries last until they are closed.
// If a context has no deadline, a call waits for the cluster for 10 s.
package roster

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
)

// Config selects a cluster. An empty field comes from its environment variable.
type Config struct {
	// Endpoints lists nodes as on the command line (ROSTER_ENDPOINTS). The default is "127.0.0.1:7400,7401,7402".
	Endpoints string
	// Namespace is the namespace of all services (ROSTER_NAMESPACE). The default is "default".
	Namespace string
	// CAFile turns TLS on (ROSTER_CA). It is read for each new connection.
	CAFile string
	// Token is sent with each call (ROSTER_TOKEN). Beyond loopback, it needs TLS, or endpoints that say http://.
	Token string
	// TokenFile holds the token, and is reloaded when it changes (ROSTER_TOKEN_FILE, which wins over ROSTER_TOKEN).
	TokenFile string
	// DisableRegistration makes registrations do no I/O, for an application's tests (ROSTER_REGISTER=false).
	DisableRegistration bool
	// Logf receives warnings. The default is log.Printf.
	Logf func(format string, args ...any)
}

// Client holds the connections to a cluster.
type Client struct {
	namespace string
	registers bool
	logf      func(format string, args ...any)
	nodes     *nodes
	renewer   *renewer
	turns     turns
	cancel    context.CancelFunc
	logOff    sync.Once

	mu   sync.Mutex
	open map[io.Closer]bool // Nil once the client is closed.
}

// NewClient checks the configuration. The client connects when it is first used.
func NewClient(config Config) (*Client, error) {
	logf := config.Logf
	if logf == nil {
		logf = log.Printf
	}
	namespace, source := setting(config.Namespace, "Namespace", "ROSTER_NAMESPACE")
	namespace = orDefault(namespace, "default")
	if err := checkName("namespace", namespace, namePunctuation); err != nil {
		return nil, fmt.Errorf("%s: %w", source, err)
	}
	text, source := setting(config.Endpoints, "Endpoints", "ROSTER_ENDPOINTS")
	endpoints, err := parseEndpoints(orDefault(text, defaultEndpoints))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", source, err)
	}
	registers, err := parseSwitch(orDefault(os.Getenv("ROSTER_REGISTER"), "true"))
	if err != nil {
		return nil, fmt.Errorf("ROSTER_REGISTER: %w", err)
	}
	credentials, err := loadCredentials(config)
	if err != nil {
		return nil, err
	}
	for _, at := range endpoints {
		if err := credentials.checkFor(at); err != nil {
			return nil, err
		}
	}
	ctx, cancel := context.WithCancel(context.Background())
	nodes := newNodes(ctx, endpoints, credentials, logf)
	return &Client{
		namespace: namespace,
		registers: registers && !config.DisableRegistration,
		logf:      logf,
		nodes:     nodes,
		renewer:   newRenewer(ctx, nodes),
		cancel:    cancel,
		open:      map[io.Closer]bool{},
	}, nil
}

// Close closes the client's registrations, discoveries and connections. It returns the first error.
func (c *Client) Close() (err error) {
	c.mu.Lock()
	open := c.open
	c.open = nil
	c.mu.Unlock()
	if open == nil {
		return nil
	}
	results := make(chan error)
	failure := panicCause()
	for child := range open {
		go func(child io.Closer) {
			if registration, ok := child.(*Registration); ok {
				results <- registration.close(failure)
			} else {
				results <- child.Close()
			}
		}(child)
	}
	for range open {
		if result := <-results; err == nil {
			err = result
		}
	}
	c.cancel()
	c.nodes.disconnect()
	return err
}

func (c *Client) track(child io.Closer) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open == nil {
		return fmt.Errorf("the client is %w", ErrClosed)
	}
	c.open[child] = true
	return nil
}

func (c *Client) untrack(child io.Closer) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.open, child)
}

// setting returns the value of a field or else of its variable, and the name of the one that it used.
func setting(value, field, variable string) (string, string) {
	if value != "" {
		return value, field
	}
	return os.Getenv(variable), variable
}

func parseSwitch(text string) (bool, error) {
	switch strings.ToLower(strings.TrimSpace(text)) {
	case "true", "1", "yes", "on":
		return true, nil
	case "false", "0", "no", "off":
		return false, nil
	}
	return false, fmt.Errorf("invalid value %q: expected true or false", text)
}
