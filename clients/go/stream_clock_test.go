package roster

import (
	"encoding/json"
	"fmt"
	"testing"
	"time"
)

var requestedAt = time.Unix(1000, 0)

func readClock(t *testing.T, clock *streamClock, receivedAfter time.Duration, text string) time.Time {
	var message event
	if err := json.Unmarshal([]byte(text), &message); err != nil {
		t.Fatal(err)
	}
	return clock.read(&message, requestedAt.Add(receivedAfter))
}

func TestClockBoundsTheAge(t *testing.T) {
	for text, want := range map[string]time.Time{
		`{"clock": {"seq": "1", "elapsed": "3s"}, "header": {"age": "1s"}}`: requestedAt.Add(2 * time.Second),
		`{"clock": {"seq": 1, "elapsed": "60s"}, "header": {"age": "1s"}}`:  {},
		`{"clock": {"seq": "1", "elapsed": "3s"}, "header": {}}`:            {},
		`{"clock": {"seq": "2", "elapsed": "3s"}, "header": {"age": "1s"}}`: {},
		`{"header": {"age": "1s"}}`:                                         {},
	} {
		if got := readClock(t, &streamClock{requestedAt: requestedAt}, 10*time.Second, text); !got.Equal(want) {
			t.Errorf("%s: got %s, want %s", text, got, want)
		}
	}
}

func TestClockIsLateAfterSeveralIdleMessages(t *testing.T) {
	clock := &streamClock{requestedAt: requestedAt}
	const idle, busy = `["1"]`, `[]`
	for i, c := range []struct {
		watchIDs         string
		elapsedS, lagS   int
		wantLateAfterAll bool
	}{{busy, 10, 2, false}, {idle, 20, 2, true}, {idle, 30, 0, false}, {busy, 1000, 2, true}} {
		for count := 1; count <= lateMessagesMin; count++ {
			text := fmt.Sprintf(`{"watchIds": %s, "clock": {"seq": "1", "elapsed": "%ds"}}`, c.watchIDs, c.elapsedS)
			readClock(t, clock, time.Duration(c.elapsedS+c.lagS)*time.Second, text)
			if isLate := !clock.lateSince.IsZero(); isLate != (c.wantLateAfterAll && count == lateMessagesMin) {
				t.Errorf("case %d, message %d: got %t", i, count, isLate)
			}
		}
	}
}
