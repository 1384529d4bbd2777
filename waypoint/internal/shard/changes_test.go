package shard

import (
	"reflect"
	"slices"
	"testing"
)

// watchChanges returns a function that fails the test if a cursor has changed since, and Machine.Changed omits it.
func (r *replica) watchChanges() (check func()) {
	if len(r.cursors) > 100 {
		return func() {} // the tests of scale would take too long
	}
	var reader ChangeReader
	if all := r.Changed(&reader); len(all) != len(r.cursors) {
		r.t.Fatalf("a new reader gets the subscriptions %v, want %v", all, r.Subs())
	}
	before := slices.Collect(r.Cursors())
	return func() {
		changed := r.Changed(&reader)
		for _, old := range before {
			if now, ok := r.Cursor(old.Sub); ok && !slices.Contains(changed, old.Sub) && !reflect.DeepEqual(old, now) {
				r.t.Fatalf("entry %d has changed a cursor without reporting it:\n%+v\n%+v", r.index, old, now)
			}
		}
	}
}

func TestChangedOmitsIdleSubscriptions(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	var reader ChangeReader
	for sub, address := range map[uint64]string{1: "news", 2: "sport", 3: "weather"} {
		r.do(Command{CreateCursor: []CreateCursor{{Sub: sub, Address: address}}})
		if got := r.Changed(&reader); !slices.Equal(got, []uint64{sub}) {
			t.Errorf("got the changes %v, want only the new subscription %d", got, sub)
		}
	}
	if got := r.Changed(&reader); got != nil {
		t.Errorf("got the changes %v without a command", got)
	}
}
