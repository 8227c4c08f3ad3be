package roster

import (
	"encoding/json"
	"os"
	"testing"
	"time"
)

// vector is an entry of patience.json, whose numbers are milliseconds.
type vector map[string]any

func (v vector) duration(name string) time.Duration {
	return time.Duration(v[name+"_ms"].(float64)) * time.Millisecond
}

func (v vector) check(t *testing.T, name string, got time.Duration) {
	t.Helper()
	if got != v.duration(name) {
		t.Errorf("%v: got the %s %s", v, name, got)
	}
}

func TestPatienceFollowsTheSharedVectors(t *testing.T) {
	var vectors struct {
		Sequences []struct {
			Name  string
			Steps []vector
		}
		Limits, Renewals []vector
	}
	data, err := os.ReadFile(orDefault(os.Getenv("ROSTER_TEST_PATIENCE"), "../../tests/libraries/patience.json"))
	if err == nil {
		err = json.Unmarshal(data, &vectors)
	}
	if err != nil || len(vectors.Sequences) == 0 || len(vectors.Limits) == 0 || len(vectors.Renewals) == 0 {
		t.Fatalf("cannot read the vectors: %v", err)
	}
	for _, sequence := range vectors.Sequences {
		t.Run(sequence.Name, func(t *testing.T) { checkSequence(t, sequence.Steps) })
	}
	for _, v := range vectors.Limits {
		v.check(t, "age_limit", ageLimit(v.duration("patience")))
		v.check(t, "pause_max", pauseMax(v.duration("patience")))
	}
	for _, v := range vectors.Renewals {
		v.check(t, "timeout", renewalTimeout(v.duration("patience"), v.duration("ttl")))
		v.check(t, "late_after", renewalLateAfter(v.duration("ttl")))
	}
}

func checkSequence(t *testing.T, steps []vector) {
	var p patience
	start := now()
	for _, step := range steps {
		at := start.Add(step.duration("at"))
		switch event := step["event"]; event {
		case "timeout":
			p.onTimeout(at)
		case "late", "prompt":
			p.onResponse(at, event == "late")
		case "none":
		default:
			t.Fatalf("invalid event %q", event)
		}
		step.check(t, "patience", p.at(at))
	}
}

func TestIncreaseDoesNotExtendAWaitInProgress(t *testing.T) {
	var p patience
	at := now()
	p.onTimeout(at)
	if earlier, later := p.forWait(at.Add(-time.Second), at), p.forWait(at, at); earlier != patienceMin || later != 2*patienceMin {
		t.Errorf("got %s and %s", earlier, later)
	}
}
