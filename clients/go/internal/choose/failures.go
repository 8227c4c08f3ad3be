package choose

import "time"

const (
	failuresBeforeSkip = 5
	skipStep           = 10 * time.Second
	skipMax            = 5 * time.Minute
)

// Failures holds the addresses whose last call has failed, and decides when to skip one. All libraries follow
// tests/libraries/failures.json.
type Failures map[string]streak

type streak struct {
	failures, skips int
	skippedUntil    time.Time
}

// IsSkipped reports whether an address is skipped for its failures.
func (f Failures) IsSkipped(address string, now time.Time) bool {
	return f[address].skippedUntil.After(now)
}

// Fail counts a failure at one of total addresses. It returns the time for which to skip it from now, or 0.
func (f Failures) Fail(address string, total int, now time.Time) time.Duration {
	if f.IsSkipped(address, now) {
		return 0
	}
	s := f[address]
	s.failures++
	f[address] = s
	if s.failures < failuresBeforeSkip || f.countSkipped(now) >= total/2 {
		return 0
	}
	duration := skipStep * time.Duration(s.skips+1)
	if duration > skipMax {
		duration = skipMax
	}
	f[address] = streak{skips: s.skips + 1, skippedUntil: now.Add(duration)}
	return duration
}

// Succeed ends a row of failures.
func (f Failures) Succeed(address string, now time.Time) {
	if !f.IsSkipped(address, now) {
		delete(f, address)
	}
}

func (f Failures) countSkipped(now time.Time) (count int) {
	for _, s := range f {
		if s.skippedUntil.After(now) {
			count++
		}
	}
	return count
}
