package roster

import (
	"syscall"
	"time"
	"unsafe"
)

const clockBoottime = 7

// now returns a monotonic time. Unlike Go's own, it includes the time during which the machine was suspended.
func now() time.Time {
	var spec syscall.Timespec
	_, _, errno := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockBoottime, uintptr(unsafe.Pointer(&spec)), 0)
	if errno != 0 {
		return time.Now()
	}
	return time.Unix(spec.Unix())
}
