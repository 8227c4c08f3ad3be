package rostergrpc

import (
	"fmt"
	"testing"
	"time"
)

func TestOldestListMakesRoom(t *testing.T) {
	var lists lastLists
	key := func(i int) listKey { return listKey{service: fmt.Sprint(i)} }
	list := &serverList{servers: map[string]server{"a:1": {}}}
	for i := 0; i < lastListsMax; i++ {
		lists.store(key(i), list, time.Time{})
	}
	lists.store(key(0), list, time.Time{})
	lists.store(key(lastListsMax), list, time.Time{})
	if len(lists.entries) != lastListsMax || lists.load(key(0)).serverList == nil || lists.load(key(1)).serverList != nil {
		t.Errorf("got %d lists, with %v and %v", len(lists.entries), lists.load(key(0)), lists.load(key(1)))
	}
	lists.store(key(0), &serverList{}, time.Time{})
	if lists.load(key(0)).serverList != nil {
		t.Error("a list has outlasted an empty one")
	}
}
