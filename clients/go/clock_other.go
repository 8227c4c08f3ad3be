//go:build !linux

package roster

import "time"

func now() time.Time { return time.Now() }
