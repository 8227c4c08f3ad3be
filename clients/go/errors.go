package roster

import (
	"errors"
	"fmt"
)

// Test for these errors with [errors.Is].
var (
	// ErrUnavailable means that no node has served the request. A later attempt may succeed.
	ErrUnavailable = errors.New("the cluster is unavailable")
	// ErrRejected means that the cluster has rejected the request, and would do so again.
	ErrRejected = errors.New("the cluster has rejected the request")
	// ErrNoInstance means that a service has no instance to pick.
	ErrNoInstance = errors.New("no serving instance")
	// ErrClosed means that a client, registration, discovery or transport was used after Close.
	ErrClosed = errors.New("closed")
)

// Reason returns the reason that a node gave for an error, such as "FENCED", or "" if there is none.
func Reason(err error) string { return details(err).reason }

type errorKind int

const (
	unavailable errorKind = iota
	unreachable           // The connection has failed.
	slow                  // The node hasn't responded in time, or its state is outdated.
	rejected
)

// callError is the failure of a call to the cluster.
type callError struct {
	kind        errorKind
	reason      string
	incarnation int64 // For FENCED, the incarnation that has won.
	cause       error
}

func newError(kind errorKind, format string, args ...any) *callError {
	return &callError{kind: kind, cause: fmt.Errorf(format, args...)}
}

func (e *callError) Error() string { return e.cause.Error() }
func (e *callError) Unwrap() error { return e.cause }

func (e *callError) Is(target error) bool {
	if e.kind == rejected {
		return target == ErrRejected
	}
	return target == ErrUnavailable
}

func details(err error) *callError {
	found := &callError{}
	errors.As(err, &found)
	return found
}

// gaveUp combines the error of a context with that of the last attempt.
func gaveUp(contextErr, last error) error {
	return &callError{reason: Reason(last), cause: fmt.Errorf("%w: %v", contextErr, last)}
}

// moreUseful prefers a node's own explanation to a later connection error of another node.
func moreUseful(earlier, later error) error {
	if Reason(later) == "" && Reason(earlier) != "" {
		return earlier
	}
	return later
}
