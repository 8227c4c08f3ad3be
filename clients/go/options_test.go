package roster

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func wantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want an error with %q", err, text)
	}
}

func TestEndpointsParseAsOnTheCommandLine(t *testing.T) {
	for text, want := range map[string]string{
		"a":                       "[a:7400]",
		"a:1, 2,:3,b":             "[a:1 a:2 a:3 b:7400]",
		"HTTPS://a/,b:1":          "[https://a:7400 https://b:1]",
		"[::1],7401":              "[[::1]:7400 [::1]:7401]",
		"unix:///run/r,a,unix:/b": "[unix:/run/r a:7400 unix:/b]",
	} {
		if got, err := parseEndpoints(text); fmt.Sprint(got) != want {
			t.Errorf("%q: got %v and %v, want %s", text, got, err, want)
		}
	}
}

func TestInvalidConfigNamesTheCause(t *testing.T) {
	for text, config := range map[string]Config{
		"missing host":        {Endpoints: "7400"},
		"with commas":         {Endpoints: "a b"},
		"in brackets":         {Endpoints: "::1"},
		"1 to 65535":          {Endpoints: "a:0"},
		`invalid endpoint ""`: {Endpoints: "a,"},
		"invalid namespace":   {Namespace: "a/b"},
		"not a regular file":  {CAFile: t.TempDir()},
		"PEM":                 {CAFile: "go.mod"},
		"without spaces":      {Token: "Bearer a"},
		"not both":            {Token: "a", TokenFile: "b"},
		"the token itself":    {TokenFile: "roster_secret"},
	} {
		_, err := NewClient(config)
		wantError(t, err, text)
	}
	t.Setenv("ROSTER_REGISTER", "never")
	_, err := NewClient(Config{})
	wantError(t, err, `ROSTER_REGISTER: invalid value "never"`)
}

func TestInvalidOptionsNameTheCause(t *testing.T) {
	client, err := NewClient(Config{Endpoints: "unix:" + filepath.Join(t.TempDir(), "none"), DisableRegistration: true})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	for text, options := range map[string]RegisterOptions{
		"invalid TTL 30ns": {TTL: 30},
		"invalid port":     {Port: 70000},
		"not both":         {Port: 1, Ports: []Port{{Number: 2}}},
		"can't connect":    {Ports: []Port{{Number: 1, Address: "0.0.0.0"}}},
		"without a port":   {Address: "a:80"},
		"invalid id":       {ID: "a/b"},
		"invalid status":   {Status: "ready"},
		"invalid weight":   {Weight: Ptr(-1)},
		"UTF-8":            {Tags: []string{"\xff"}},
		"missing address":  {},
	} {
		_, err := client.Register(context.Background(), "web", options)
		wantError(t, err, text)
	}
	for text, options := range map[string]DiscoverOptions{
		"invalid policy":     {Policy: "fast"},
		"invalid datacenter": {Datacenter: "a,b"},
		"invalid EmptyGrace": {EmptyGrace: -1},
		"invalid cache file": {CacheFile: filepath.Join(t.TempDir(), "missing", "cache")},
	} {
		_, err := client.Discover(context.Background(), "web", options)
		wantError(t, err, text)
	}
}

func writeTemporary(t *testing.T, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestTokenFileMayHaveByteOrderMarkAndCRLF(t *testing.T) {
	if got, err := readToken(writeTemporary(t, "\ufeffab\r\n")); got != "ab" {
		t.Errorf("got %q and %v", got, err)
	}
}

func TestErrorNamesUTF16(t *testing.T) {
	for _, content := range []string{"\xff\xfea\x00b\x00\n\x00", "\xfe\xff\x00a\x00b\x00\n"} {
		path := writeTemporary(t, content)
		_, err := readToken(path)
		wantError(t, err, "UTF-16")
		_, err = readCA(path)
		wantError(t, err, "UTF-16")
	}
}
