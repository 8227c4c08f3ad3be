//go:build !linux

package roster

import "syscall"

func preferStableSource(_, _ string, _ syscall.RawConn) error { return nil }
