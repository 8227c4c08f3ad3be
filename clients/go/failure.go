package roster

import (
	"runtime"
	"strings"
	"unicode"
)

const (
	causeMaxBytes = 253
	// A panic is usually a few frames above Close.
	searchedFrames = 32
)

// Fail is like [Registration.Close], for a program that ends because of an error. The history shows a failure with this
// cause, and the service is lost if this was its last instance. A nil error is no failure.
func (r *Registration) Fail(cause error) error {
	if cause == nil {
		return r.Close()
	}
	return r.close(validCause(cause.Error()))
}

// validCause returns a cause that the cluster accepts. A rejected one would leave the instance registered.
func validCause(text string) string {
	text = strings.Join(strings.FieldsFunc(strings.ToValidUTF8(text, "?"), unicode.IsControl), " ")
	if len(text) > causeMaxBytes {
		text = strings.ToValidUTF8(text[:causeMaxBytes], "")
	}
	if text == "" {
		return "unknown cause"
	}
	return text
}

// panicCause names the function that has panicked, if the caller was deferred and runs because of that panic. Unlike
// recover, it leaves the panic alone.
func panicCause() string {
	var callers [searchedFrames]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers[:])])
	isPanicking := false
	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()
		if isPanicking && !strings.HasPrefix(frame.Function, "runtime.") {
			return validCause("panic in " + frame.Function)
		}
		isPanicking = isPanicking || frame.Function == "runtime.gopanic"
	}
	if isPanicking {
		return "panic"
	}
	return ""
}
