// Fleet runs many clients in one process. Each registers an instance of the service fleet, and follows the services
// backend-0 to backend-4.
//
//	fleet CLIENTS
//
// Once all have started, it keeps printing a line of JSON that counts the discoveries by their number of instances.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"time"

	"roster.invalid/roster"
)

const (
	discoveriesPerClient = 5
	concurrentStarts     = 16
	reportInterval       = 500 * time.Millisecond
)

type member struct {
	registration *roster.Registration
	discoveries  []*roster.Discovery
}

type report struct {
	States   map[roster.State]int `json:"states"`
	Lists    map[int]int          `json:"lists"`
	AgeMaxMs int64                `json:"age_max_ms"`
}

func main() {
	members := make([]member, must(strconv.Atoi(os.Args[1])))
	var starting sync.WaitGroup
	for first := 0; first < concurrentStarts; first++ {
		starting.Add(1)
		go func(first int) {
			defer starting.Done()
			for i := first; i < len(members); i += concurrentStarts {
				members[i] = start(i)
			}
		}(first)
	}
	starting.Wait()
	for range time.Tick(reportInterval) {
		fmt.Printf("%s\n", must(json.Marshal(summarize(members))))
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func start(number int) (m member) {
	ctx := context.Background()
	client := must(roster.NewClient(roster.Config{}))
	m.registration = must(client.Register(ctx, "fleet", roster.RegisterOptions{ID: fmt.Sprint(number), Port: 1}))
	for i := 0; i < discoveriesPerClient; i++ {
		m.discoveries = append(m.discoveries, must(client.Discover(ctx, fmt.Sprint("backend-", i), roster.DiscoverOptions{})))
	}
	return m
}

func summarize(members []member) report {
	r := report{States: map[roster.State]int{}, Lists: map[int]int{}}
	for _, m := range members {
		r.States[m.registration.State()]++
		for _, d := range m.discoveries {
			r.Lists[len(d.Instances())]++
			if age, _ := d.Age(); age.Milliseconds() > r.AgeMaxMs {
				r.AgeMaxMs = age.Milliseconds()
			}
		}
	}
	return r
}
