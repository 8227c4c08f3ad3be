// Driver runs the scenarios that all libraries share. tests/libraries/drivers.py describes its protocol.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"os"
	"time"

	"roster.invalid/roster"
)

type object = map[string]any

type request struct {
	Op, Name, Service, ID, Address, Zone, Datacenter, Version, Then string

	Port, Count  int
	Weight       *int
	Status       roster.Status
	Policy       roster.Policy
	Tags         []string
	Metadata     map[string]string
	PortName     string `json:"port_name"`
	CacheFile    string `json:"cache_file"`
	TTLMs        int64  `json:"ttl_ms"`
	EmptyGraceMs int64  `json:"empty_grace_ms"`
}

type driver struct {
	client        *roster.Client
	registrations map[string]*roster.Registration
	discoveries   map[string]*roster.Discovery
	held          []roster.Pick
}

func main() {
	client, err := roster.NewClient(roster.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	d := driver{client, map[string]*roster.Registration{}, map[string]*roster.Discovery{}, nil}
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	input.DisallowUnknownFields()
	for {
		var r request
		if err := input.Decode(&r); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		response, err := d.handle(context.Background(), r)
		if err != nil {
			response = object{"error": err.Error()}
		}
		if err := output.Encode(response); err != nil {
			log.Fatal(err)
		}
	}
}

func (d *driver) handle(ctx context.Context, r request) (response object, err error) {
	response = object{}
	registration, discovery := d.registrations[r.Name], d.discoveries[r.Name]
	switch r.Op {
	case "register":
		ttl := time.Duration(r.TTLMs) * time.Millisecond
		options := roster.RegisterOptions{Port: r.Port, ID: r.ID, TTL: ttl, Weight: r.Weight, Zone: r.Zone}
		options.Address = r.Address
		if registration, err = d.client.Register(ctx, r.Service, options); err == nil {
			d.registrations[r.Name], response["id"] = registration, registration.ID()
		}
	case "update":
		err = registration.Update(ctx, roster.Update{Weight: r.Weight, Status: r.Status})
	case "state":
		state := registration.State()
		response = object{"state": state, "reason": nullUnless(state == roster.StateFailed, roster.Reason(registration.Err()))}
	case "drain":
		err = registration.Drain(ctx)
	case "discover":
		d.discoveries[r.Name], err = d.client.Discover(ctx, r.Service, roster.DiscoverOptions{
			Tags: r.Tags, Version: r.Version, Metadata: r.Metadata, Datacenter: r.Datacenter,
			Policy: r.Policy, Zone: r.Zone, PortName: r.PortName,
			CacheFile: r.CacheFile, EmptyGrace: time.Duration(r.EmptyGraceMs) * time.Millisecond,
		})
	case "view":
		ids := []string{}
		for _, instance := range discovery.Instances() {
			ids = append(ids, instance.ID)
		}
		age, known := discovery.Age()
		response = object{"ids": ids, "age_ms": nullUnless(known, age.Seconds()*1000)}
	case "origin":
		name := discovery.Datacenter()
		response["datacenter"] = nullUnless(name != "", name)
	case "pick":
		response["addresses"], err = d.pick(discovery, r)
	case "release":
		for _, pick := range d.held {
			pick.Done(nil)
		}
		d.held = nil
	case "close":
		delete(d.registrations, r.Name)
		delete(d.discoveries, r.Name)
		if registration != nil {
			return response, registration.Close()
		}
		err = discovery.Close()
	default:
		err = fmt.Errorf("unknown op %q", r.Op)
	}
	return response, err
}

func (d *driver) pick(discovery *roster.Discovery, r request) ([]string, error) {
	addresses := make([]string, r.Count)
	for i := range addresses {
		pick, err := discovery.Pick()
		if err != nil {
			return nil, err
		}
		addresses[i] = pick.Address
		if r.Then == "refuse" {
			pick.Skip()
		}
		if r.Then == "hold" {
			d.held = append(d.held, pick)
		} else {
			pick.Done(nil)
		}
	}
	return addresses, nil
}

func nullUnless(condition bool, value any) any {
	if condition {
		return value
	}
	return nil
}
