package choose

import (
	"encoding/json"
	"os"
	"testing"
	"time"
)

func TestSkipsFollowTheSharedCases(t *testing.T) {
	var cases []struct {
		Name      string
		Instances int
		Steps     []struct {
			At                 time.Duration `json:"at_s"`
			Skip               time.Duration `json:"skip_s"`
			Instance, Outcomes string
		}
	}
	path := os.Getenv("ROSTER_TEST_FAILURES")
	if path == "" {
		path = "../../../../tests/libraries/failures.json"
	}
	data, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(data, &cases)
	}
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range cases {
		failures, start := Failures{}, time.Now()
		for _, step := range c.Steps {
			now, skipped := start.Add(step.At*time.Second), time.Duration(0)
			for _, outcome := range step.Outcomes {
				if outcome == 'F' {
					skipped += failures.Fail(step.Instance, c.Instances, now)
				} else {
					failures.Succeed(step.Instance, now)
				}
			}
			if skipped != step.Skip*time.Second {
				t.Errorf("%s: %+v: skipped for %v", c.Name, step, skipped)
			}
		}
	}
}
