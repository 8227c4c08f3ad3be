package roster

import (
	"context"
	"errors"
	"fmt"
	"net/url"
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
	// The node chooses the datacenter, so its watch needs all filters.
	if s.Datacenter == "any" && (s.Version != "" || !fitsURL(strings.Join(sortedKeys(s.Metadata), ""))) {
		check.add(errors.New(`the datacenter "any" can't be combined with Version, or a metadata key with : or =`))
	}
	return s, check.err
}

// fitsURL reports whether a metadata key is free of the separators of the parameter meta.
func fitsURL(key string) bool { return !strings.ContainsAny(key, ":=") }

// watchPath is the path of a private stream. It has all filters that a URL can express. The method accepts applies the others.
func (s selector) watchPath(after position) string {
	query := url.Values{
		"namespace":         {s.Namespace},
		"serving":           {"true"},
		"tag":               s.Tags,
		"after":             {fmt.Sprintf("%s:%d", after.ClusterID, after.Revision)},
		"progress-interval": {"500ms"},
		// The follower checks the age, with a limit that changes while the stream is open.
		"max-age": {"0s"},
	}
	if s.Datacenter != "" {
		query.Set("dc", s.Datacenter)
	}
	for key, value := range s.Metadata {
		if fitsURL(key) {
			query.Add("meta", key+":"+value)
		}
	}
	return "/v1/services/" + s.Service + "?" + query.Encode()
}

func (s selector) accepts(instance *Instance) bool {
	for key, wanted := range s.Metadata {
		if value, ok := instance.Metadata[key]; !ok || value != wanted {
			return false
		}
	}
	return s.Version == "" || s.Version == instance.Version
}

func match(field, operator, value string) object {
	return object{"field": field, "op": operator, "values": []string{value}}
}

// message returns the selector of a list or of a shared watch.
func (s selector) message(further ...object) object {
	matches := append([]object{}, further...)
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
func (s selector) listRequest(stale bool, pageToken string, further ...object) request {
	body := object{"selector": s.message(further...), "pageSize": pageSize, "pageToken": pageToken}
	if stale || s.Datacenter != "" {
		body["read"] = object{"consistency": "STALE"}
	}
	return rpc("Registry/List", body)
}

// probeRequest asks for a list that needs no further grant, and matches nothing.
func (s selector) probeRequest(datacenter string) request {
	unfiltered := selector{Namespace: s.Namespace, Service: s.Service, Datacenter: datacenter}
	return unfiltered.listRequest(false, "", match("zone", "IN", "age-probe"), match("zone", "NOT_IN", "age-probe"))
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
func (s selector) list(ctx context.Context, n *node, stale bool, timeout time.Duration) (*listing, error) {
	var all *listing
	for token, sentAt := "", now(); all == nil || token != ""; {
		var next page
		err := n.call(ctx, s.listRequest(stale, token), timeout, &next)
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
