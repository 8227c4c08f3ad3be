package roster

import (
	"errors"
	"fmt"
	"net"
	"regexp"
	"strconv"
	"strings"
)

const (
	defaultEndpoints = "127.0.0.1:7400,7401,7402"
	defaultPort      = "7400"
	endpointsMax     = 64
)

var (
	hostNamePattern = regexp.MustCompile(`^[\w-]{1,63}(\.[\w-]{1,63})*\.?$`)
	barePortPattern = regexp.MustCompile(`^:?[0-9]+$`)
)

// endpoint is the client address of a node. The scheme is http, https or unix, for which the host is a path.
type endpoint struct {
	scheme, host, port string
	saysHTTP           bool // The configuration has asked for plain text with http://.
}

func (e endpoint) String() string {
	if e.scheme == "unix" {
		return "unix:" + e.host
	}
	return strings.TrimPrefix(e.url(), "http://")
}

func (e endpoint) url() string {
	if e.scheme == "unix" {
		return "http://localhost"
	}
	return e.scheme + "://" + net.JoinHostPort(e.host, e.port)
}

// exposesToken reports whether a token must not be sent. Every name but localhost counts as another host.
func (e endpoint) exposesToken() bool {
	ip := net.ParseIP(e.host)
	isLocal := ip.IsLoopback() || ip.IsUnspecified() || strings.EqualFold(e.host, "localhost")
	return e.scheme == "http" && !e.saysHTTP && !isLocal
}

func parseEndpoints(text string) ([]endpoint, error) {
	items := strings.Split(text, ",")
	if len(items) > endpointsMax {
		return nil, fmt.Errorf("too many endpoints: %d, but at most %d are allowed", len(items), endpointsMax)
	}
	var endpoints []endpoint
	var previous endpoint
	for _, item := range items {
		parsed, err := parseEndpoint(strings.TrimSpace(item), previous)
		if err != nil {
			return nil, fmt.Errorf("invalid endpoint %q: %w", item, err)
		}
		endpoints, previous = append(endpoints, parsed), parsed
	}
	return endpoints, nil
}

// parseEndpoint takes a missing scheme or host from the previous endpoint.
func parseEndpoint(text string, previous endpoint) (endpoint, error) {
	if scheme, path, _ := strings.Cut(text, ":"); scheme == "unix" && path != "" && !barePortPattern.MatchString(path) {
		return endpoint{scheme: scheme, host: strings.TrimPrefix(path, "//")}, nil
	}
	if strings.ContainsAny(text, " \t\n") {
		return endpoint{}, errors.New("separate endpoints with commas")
	}
	if previous.scheme == "unix" {
		previous = endpoint{}
	}
	scheme, authority := orDefault(previous.scheme, "http"), strings.TrimSuffix(text, "/")
	saysHTTP := previous.saysHTTP
	if before, after, found := strings.Cut(authority, "://"); found {
		scheme, authority = strings.ToLower(before), after
		saysHTTP = scheme == "http"
	}
	if scheme != "http" && scheme != "https" {
		return endpoint{}, errors.New("expected host:port, https://host:port or unix:PATH")
	}
	switch {
	case barePortPattern.MatchString(authority) && previous.host == "":
		return endpoint{}, errors.New("missing host; use host:port, or host:7400,7401 for several ports on one host")
	case barePortPattern.MatchString(authority):
		authority = net.JoinHostPort(previous.host, strings.TrimPrefix(authority, ":"))
	case !strings.Contains(authority, ":") || strings.HasSuffix(authority, "]"):
		authority += ":" + defaultPort
	}
	host, port, err := net.SplitHostPort(authority)
	if err != nil || net.ParseIP(host) == nil && !hostNamePattern.MatchString(host) {
		return endpoint{}, errors.New("expected a host name, an IPv4 address or an IPv6 address in brackets")
	}
	number, err := strconv.ParseUint(port, 10, 16)
	if err != nil || number == 0 {
		return endpoint{}, errors.New("expected host:port with a port from 1 to 65535")
	}
	return endpoint{scheme, host, strconv.Itoa(int(number)), saysHTTP}, nil
}
