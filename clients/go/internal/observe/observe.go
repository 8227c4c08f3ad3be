// Package observe shows the caller of Discover why it has no list yet.
package observe

import "context"

// Func receives the most useful error so far, and must not block. isOutage means that no node accepts connections,
// and that there is no cached list.
type Func func(err error, isOutage bool)

type key struct{}

// With returns a context that makes Discover call the observer after each failed attempt, until it returns.
func With(ctx context.Context, observer Func) context.Context {
	return context.WithValue(ctx, key{}, observer)
}

// From returns the observer of a context, or one that does nothing.
func From(ctx context.Context) Func {
	if observer, ok := ctx.Value(key{}).(Func); ok {
		return observer
	}
	return func(error, bool) {}
}
