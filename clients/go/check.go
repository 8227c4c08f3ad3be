package roster

import (
	"fmt"
	"net"
	"strings"
	"unicode"
	"unicode/utf8"
)

// checker validates options, and keeps the first error.
type checker struct{ err error }

func (c *checker) add(err error) {
	if c.err == nil {
		c.err = err
	}
}

func (c *checker) number(what string, value, low, high int) {
	if value < low || value > high {
		c.add(fmt.Errorf("invalid %s %d: expected %d to %d", what, value, low, high))
	}
}

func (c *checker) text(what, value string, minBytes, maxBytes int) {
	if len(value) < minBytes || len(value) > maxBytes {
		c.add(fmt.Errorf("invalid %s %.40q: expected %d to %d bytes", what, value, minBytes, maxBytes))
	}
	// encoding/json would replace invalid bytes silently.
	if !utf8.ValidString(value) || strings.IndexFunc(value, unicode.IsControl) >= 0 {
		c.add(fmt.Errorf("invalid %s %.40q: expected UTF-8 without control characters", what, value))
	}
}

func (c *checker) labels(tags []string, metadata map[string]string) {
	c.number("number of tags", len(tags), 0, labelsMax)
	for _, tag := range tags {
		c.text("tag", tag, 1, valueMaxBytes)
	}
	c.number("number of metadata entries", len(metadata), 0, labelsMax)
	for key, value := range metadata {
		c.text("metadata key", key, 1, keyMaxBytes)
		c.text("metadata value", value, 0, valueMaxBytes)
	}
}

// address returns the canonical form of an optional address.
func parseIP(text string) net.IP {
	return net.ParseIP(strings.TrimSuffix(strings.TrimPrefix(text, "["), "]"))
}

func (c *checker) address(text string) string {
	ip := parseIP(text)
	switch {
	case ip.IsUnspecified():
		c.add(fmt.Errorf("invalid address %q: other hosts can't connect to it", text))
	case ip != nil:
		return ip.String()
	case text != "" && !hostNamePattern.MatchString(text):
		c.add(fmt.Errorf("invalid address %q: expected an IP address or a host name, without a port", text))
	}
	return strings.TrimSuffix(text, ".")
}

// checkName checks the name of a namespace, a service or an instance.
func checkName(what, name, punctuation string) error {
	const alphanumeric = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789"
	isWellFormed := strings.Trim(name, alphanumeric+punctuation) == "" && strings.Trim(name, punctuation) == name
	if name == "" || len(name) > nameMaxBytes || !isWellFormed {
		return fmt.Errorf("invalid %s %q: expected 1 to %d ASCII letters, digits and characters of %q, "+
			"with a letter or digit at both ends", what, name, nameMaxBytes, punctuation)
	}
	return nil
}
