package roster

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"sort"
	"strings"
	"time"
)

const pageSize = 5000

var datacenterPattern = regexp.MustCompile(`^[\w-]{0,63}$`)

// selector chooses the serving instances of a service. A cache file contains its JSON form.
type selector struct {
	Namespace  string            `json:"namespace"`
	Service    string            `json:"service"`
	Datacenter string            `json:"datacenter,omitempty"`
	Tags       []string          `json:"tags,omitempty"`
	Version    string            `json:"version,omitempty"`
	Metadata   map[string]string `json:"metadata,omitempty"`
}

func newSelector(namespace, service string, o DiscoverOptions) (selector, error) {
	s := selector{namespace, service, strings.ToLower(o.Datacenter), cloneSlice(o.Tags), o.Version, cloneMap(o.Metadata)}
	sort.Strings(s.Tags)
	var check checker
	check.add(checkName("service", service, namePunctuation))
	check.text("version", s.Version, 0, nameMaxBytes)
	check.labels(s.Tags, s.Metadata)
	if !datacenterPattern.MatchString(s.Datacenter) {
		check.add(fmt.Errorf(`invalid datacenter %q: expected "any", or 1 to 63 letters, digits, - or _`, o.Datacenter))
	}
	return s, check.err
}

func match(field, operator, value string) object {
	return object{"field": field, "op": operator, "values": []string{value}}
}

// message returns the selector of a list or a watch.
func (s selector) message() object {
	matches := []object{}
	if s.Datacenter != "" {
		matches = append(matches, match("datacenter", "IN", s.Datacenter))
	}
	if s.Version != "" {
		matches = append(matches, match("version", "IN", s.Version))
	}
	for _, tag := range s.Tags {
		matches = append(matches, match("tag", "IN", tag))
	}
	for _, key := range sortedKeys(s.Metadata) {
		matches = append(matches, match("metadata."+key, "IN", s.Metadata[key]))
	}
	services := object{"names": []string{s.Service}}
	return object{"namespace": s.Namespace, "services": services, "serving": true, "matches": matches}
}

// listRequest asks for a linearizable list unless stale is set. The list of a datacenter is always stale.
func (s selector) listRequest(stale bool, pageToken string) request {
	body := object{"selector": s.message(), "pageSize": pageSize, "pageToken": pageToken}
	if stale || s.Datacenter != "" {
		body["read"] = object{"consistency": "STALE"}
	}
	return rpc("Registry/List", body)
}

type page struct {
	envelope
	Instances     []record
	NextPageToken string
	Position      position
}

// listing is the selected instances at a position.
type listing struct {
	instances  map[string]*Instance
	position   position
	datacenter string
	// The listing includes all writes that were acknowledged before this time. It is zero if there is no bound.
	currentAt time.Time
}

// list reads all pages from one node.
func (s selector) list(ctx context.Context, n *node, stale bool) (*listing, error) {
	defer n.shared.expectSubscription()()
	var all *listing
	for token, sentAt := "", now(); all == nil || token != ""; {
		var next page
		var err error
		if deadline, ok := ctx.Deadline(); stale && ok {
			// The other nodes are asked at the same time, so there is no reason to leave this one.
			err = n.call(ctx, s.listRequest(stale, token), time.Until(deadline), &next)
		} else {
			err = n.attempt(ctx, s.listRequest(stale, token), &next)
		}
		if errors.Is(err, ErrRejected) && token != "" {
			// The page has expired, so a new list can succeed.
			err = newError(unavailable, "cannot continue the list: %v", err)
		}
		if err != nil {
			return nil, err
		}
		if all == nil {
			all = &listing{map[string]*Instance{}, next.Position, next.Datacenter, next.Header.currentAt(sentAt)}
		}
		for _, it := range next.Instances {
			all.instances[it.Key.ID] = it.instance()
		}
		token = next.NextPageToken
	}
	return all, nil
}
