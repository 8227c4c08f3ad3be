package roster

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

const (
	cacheMaxBytes      = 256 << 20
	cacheWriteInterval = time.Second
	cacheStart         = `{"rosterGoCache":`
)

// cacheFile stores a discovery's list, so that a program can start while the cluster is unavailable.
type cacheFile struct {
	path      string
	selector  json.RawMessage
	logf      func(format string, args ...any)
	isFailing bool
}

type cacheContent struct {
	Selector  json.RawMessage `json:"rosterGoCache"`
	Instances []*Instance     `json:"instances"`
}

// openCache also returns the list in the file, or nil if it has none that is usable.
func openCache(path string, s selector, logf func(string, ...any)) (*cacheFile, *listing, error) {
	encoded, err := json.Marshal(s)
	if err != nil {
		return nil, nil, err
	}
	c := &cacheFile{path: absolute(path), selector: encoded, logf: logf}
	data, err := readFile(path, cacheMaxBytes)
	if errors.Is(err, os.ErrNotExist) {
		_, err = os.Stat(filepath.Dir(path))
	}
	// A wrong path must not destroy a file.
	if len(data) > 0 && !bytes.HasPrefix(data, []byte(cacheStart)) {
		err = errors.New("it exists, and isn't a cache of this library")
	}
	if err != nil {
		return nil, nil, fmt.Errorf("invalid cache file %q: %w", path, err)
	}
	cached, err := c.parse(data)
	if err != nil && len(data) > 0 {
		logf("roster: ignoring the cache file %s: %v", path, err)
	}
	return c, cached, nil
}

func (c *cacheFile) parse(data []byte) (*listing, error) {
	var content cacheContent
	if err := json.Unmarshal(data, &content); err != nil {
		return nil, err
	}
	if !bytes.Equal(content.Selector, c.selector) {
		return nil, errors.New("it belongs to another service, namespace, datacenter or filter")
	}
	instances := make(map[string]*Instance, len(content.Instances))
	for _, it := range content.Instances {
		if it == nil || it.ID == "" || it.Address == "" || it.Weight < 1 || it.Weight > 65535 {
			return nil, errors.New("an instance is invalid")
		}
		instances[it.ID] = it
	}
	return &listing{instances: instances}, nil
}

// follow writes the list whenever it has changed, and signals each write. It ends with the last change written.
func (c *cacheFile) follow(ctx context.Context, v *view, written chan<- struct{}) {
	for {
		list, changed := v.read()
		if list.isFollowed {
			err := c.write(v.instances())
			if err != nil && !c.isFailing {
				c.logf("roster: cannot write the cache file %s: %v", c.path, err)
			}
			c.isFailing = err != nil
			notify(written)
			sleep(ctx, cacheWriteInterval, nil)
		}
		select {
		case <-changed:
		case <-ctx.Done():
			if !isClosed(changed) {
				return
			}
		}
	}
}

func (c *cacheFile) write(instances []*Instance) error {
	file, err := os.CreateTemp(filepath.Dir(c.path), "."+filepath.Base(c.path)+".")
	if err != nil {
		return err
	}
	defer os.Remove(file.Name())
	defer file.Close()
	if err := json.NewEncoder(file).Encode(cacheContent{c.selector, instances}); err != nil {
		return err
	}
	if err := file.Sync(); err != nil {
		return err
	}
	if err := file.Close(); err != nil {
		return err
	}
	return os.Rename(file.Name(), c.path)
}
