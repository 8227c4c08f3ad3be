// Registers an address with the commands that the Redis registry of the web framework hertz sends, and prints all
// addresses when they change. It calls hertz's scripts by their hashes, so the server must already know them.
//
// Usage: redis_hertz HOST PORT SERVICE ADDRESS TTL_SECONDS
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"net"
	"os"
	"os/signal"
	"sort"
	"strconv"
	"syscall"
	"time"

	redis "gopkg.in/redis.v5"
)

const (
	registerScript   = "4bd117fec1b841554056d0dedc0b94d25af7f399"
	deregisterScript = "754453807129723dd74624bc436513113d4e9345"
)

type instance struct {
	Service string            `json:"service_name"`
	Address string            `json:"addr"`
	Weight  int               `json:"weight"`
	Tags    map[string]string `json:"tags"`
}

// must exits on any error except redis.Nil, which is the normal result of both scripts.
func must(err error) {
	if err != nil && err != redis.Nil {
		log.Fatal(err)
	}
}

func toJSON(value interface{}) string {
	text, err := json.Marshal(value)
	must(err)
	return string(text)
}

func main() {
	service, address := os.Args[3], os.Args[4]
	ttl, err := strconv.Atoi(os.Args[5])
	must(err)
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, syscall.SIGTERM)

	client := redis.NewClient(&redis.Options{Addr: net.JoinHostPort(os.Args[1], os.Args[2]), MaxRetries: 3})
	key := "/hertz/" + service + "/server"
	value := toJSON(instance{service, address, 20, map[string]string{"language": "go"}})
	must(client.EvalSha(registerScript, []string{key}, address, value, ttl).Err())

	for known := ""; ; {
		select {
		case <-stop:
			must(client.EvalSha(deregisterScript, []string{key}, address).Err())
			return
		case <-time.After(500 * time.Millisecond):
		}
		client.Expire(key, time.Duration(ttl)*time.Second)
		values, err := client.HGetAll(key).Result()
		if err != nil {
			fmt.Println("error:", err)
			continue
		}
		addresses := []string{}
		for _, text := range values {
			var peer instance
			must(json.Unmarshal([]byte(text), &peer))
			addresses = append(addresses, peer.Address)
		}
		sort.Strings(addresses)
		if live := toJSON(addresses); live != known {
			known = live
			fmt.Println("peers:", live)
		}
	}
}
