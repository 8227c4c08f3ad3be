package roster

// This file has what the packages cmp, maps and slices offer from Go 1.22 on.

import "sort"

func orDefault[T comparable](value, fallback T) T {
	var zero T
	if value == zero {
		return fallback
	}
	return value
}

func lesser[T ~int | ~int64](a, b T) T {
	if a < b {
		return a
	}
	return b
}

func contains[T comparable](items []T, wanted T) bool {
	for _, item := range items {
		if item == wanted {
			return true
		}
	}
	return false
}

func filter[T any](items []T, keep func(T) bool) (kept []T) {
	for _, item := range items {
		if keep(item) {
			kept = append(kept, item)
		}
	}
	return kept
}

func pop[T any](items *[]T) T {
	last := (*items)[len(*items)-1]
	*items = (*items)[:len(*items)-1]
	return last
}

func sortedKeys[T any](items map[string]T) []string {
	keys := make([]string, 0, len(items))
	for key := range items {
		keys = append(keys, key)
	}
	sort.Strings(keys)
	return keys
}

// cloneSlice and cloneMap keep nil and empty apart.
func cloneSlice[T any](items []T) []T { return append(items[:0:0], items...) }

func cloneMap(items map[string]string) map[string]string {
	if items == nil {
		return nil
	}
	clone := make(map[string]string, len(items))
	for key, value := range items {
		clone[key] = value
	}
	return clone
}
