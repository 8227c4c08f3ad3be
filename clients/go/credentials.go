package roster

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"time"
	"unicode/utf8"
)

const (
	credentialMaxBytes  = 1 << 20
	tokenReloadInterval = time.Second
	byteOrderMark       = "\ufeff"
)

var (
	tokenPattern = regexp.MustCompile(`^[!-~]+$`)
	errNotUTF8   = errors.New("invalid encoding: expected UTF-8; if the file is in UTF-16, save it as UTF-8")
)

// credentials follows the files of the token and the CA. If one is unusable, its previous content stays in use,
// because it may be in the middle of being replaced.
type credentials struct {
	caFile, tokenFile string

	mu       sync.Mutex
	roots    *x509.CertPool // Nil stands for the system's CAs.
	secret   string
	loadedAt time.Time
}

func loadCredentials(config Config) (c *credentials, err error) {
	c = &credentials{}
	if path, source := setting(config.CAFile, "CAFile", "ROSTER_CA"); path != "" {
		c.caFile = absolute(path)
		if c.roots, err = readCA(path); err != nil {
			return nil, fmt.Errorf("%s: cannot use %s: %w", source, path, err)
		}
	}
	if config.Token != "" && config.TokenFile != "" {
		return nil, errors.New("set either Token or TokenFile, not both")
	}
	if path, source := setting(config.TokenFile, "TokenFile", "ROSTER_TOKEN_FILE"); path != "" && config.Token == "" {
		c.tokenFile = absolute(path)
		c.secret, err = readToken(path)
		if errors.Is(err, os.ErrNotExist) && strings.HasPrefix(path, "roster_") {
			// The usual error includes the path, and would leak the secret.
			return nil, fmt.Errorf("%s: no such file; to pass the token itself, use Token or ROSTER_TOKEN", source)
		}
		if err != nil {
			return nil, fmt.Errorf("%s: cannot use %s: %w", source, path, err)
		}
	} else if text, source := setting(config.Token, "Token", "ROSTER_TOKEN"); text != "" {
		if c.secret, err = parseToken(text); err != nil {
			return nil, fmt.Errorf("%s: %w", source, err)
		}
	}
	return c, nil
}

// token returns the token, and reads its file again if the last read is older than maxAge.
func (c *credentials) token(maxAge time.Duration) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.tokenFile != "" && since(c.loadedAt) >= maxAge {
		c.loadedAt = now()
		if secret, err := readToken(c.tokenFile); err == nil {
			c.secret = secret
		}
	}
	return c.secret
}

// checkFor fails if the token would leave this host unencrypted, although the endpoint doesn't say http://.
func (c *credentials) checkFor(at endpoint) error {
	if c.caFile != "" || !at.exposesToken() || c.token(tokenReloadInterval) == "" {
		return nil
	}
	return fmt.Errorf("refusing to send a token in plain text to %[1]s: for TLS, set ROSTER_CA or write "+
		"https://%[1]s; on a trusted network without TLS, write http://%[1]s", at)
}

func (c *credentials) tlsConfig(host string) *tls.Config {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.caFile != "" {
		if roots, err := readCA(c.caFile); err == nil {
			c.roots = roots
		}
	}
	return &tls.Config{RootCAs: c.roots, ServerName: host, NextProtos: []string{"http/1.1"}}
}

func parseToken(text string) (string, error) {
	secret := strings.TrimSpace(strings.TrimPrefix(text, byteOrderMark))
	if !tokenPattern.MatchString(secret) {
		return "", errors.New("expected a single token without spaces, as printed by `roster auth token create`")
	}
	return secret, nil
}

func readToken(path string) (string, error) {
	data, err := readFile(path, credentialMaxBytes)
	if err != nil {
		return "", err
	}
	if !utf8.Valid(data) {
		return "", errNotUTF8
	}
	return parseToken(string(data))
}

// readCA ignores the text around the certificates, whatever its encoding.
func readCA(path string) (*x509.CertPool, error) {
	data, err := readFile(path, credentialMaxBytes)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(bytes.TrimPrefix(data, []byte(byteOrderMark))) {
		return nil, errors.New("expected a certificate in PEM format, saved as UTF-8 and not as UTF-16")
	}
	return roots, nil
}

func readFile(path string, maxBytes int64) ([]byte, error) {
	info, err := os.Stat(path)
	switch {
	case err != nil:
		return nil, err
	case !info.Mode().IsRegular():
		return nil, errors.New("not a regular file")
	case info.Size() > maxBytes:
		return nil, fmt.Errorf("the file is larger than %d MiB", maxBytes>>20)
	}
	return os.ReadFile(path)
}

// absolute returns a path that outlasts a change of the working directory.
func absolute(path string) string {
	if resolved, err := filepath.Abs(path); err == nil {
		return resolved
	}
	return path
}
