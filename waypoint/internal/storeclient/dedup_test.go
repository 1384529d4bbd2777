package storeclient

import (
	"fmt"
	"io"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// A deduplication key is resent with its message, small or large.
func TestDedupKeysReachEveryLeader(t *testing.T) {
	run(t, Config{}, func(t *testing.T, w *harness) {
		w.shard.lead("b", 1).publish = func(uint64, *rpc.PublishItem) publishAction { return lost }
		r := newReceipts()
		key := &model.DedupKey{Producer: model.Digest{1}, ID: model.Digest{2}, Window: model.DedupWindow{Messages: 7}}
		src := &fakeTail{}
		w.client.Publish(store.Publish{Address: "a", Payload: []byte("named"), Key: key, Receipt: &receipt{r, "named"}})
		w.publish(r, "other")
		w.client.Publish(store.Publish{Address: "a", Payload: []byte("large"), Tail: src, Key: key, Receipt: &receipt{r, "large"}})
		src.put([]byte("rest"), io.EOF)
		advance(time.Second)
		w.shard.lead("c", 2)
		w.wait("answered", func() bool { return r.count() == 3 })
		w.shard.mu.Lock()
		defer w.shard.mu.Unlock()
		for i, m := range w.shard.log {
			if named := m.payload != "other"; len(w.shard.log) != 3 || (named && (m.key == nil || *m.key != *key)) || (!named && m.key != nil) {
				t.Errorf("message %d of %d, %s, has the key %+v", i, len(w.shard.log), m.payload, m.key)
			}
		}
	})
}

func TestDeduplicationFollowsThePolicyWithinTheCap(t *testing.T) {
	policy := model.Policy{Rules: []model.Rule{{Pattern: "jobs/#", Deduplicate: model.DeduplicateContainer, DedupWindowMS: 5,
		DedupMessages: 2000}}}
	run(t, Config{Policy: policy, MaxDedupMessages: 1000}, func(t *testing.T, w *harness) {
		for address, want := range map[string]string{"jobs/a": "true {5 1000}", "news": "false {600000 1000}"} {
			if d := w.client.Deduplication(address); fmt.Sprint(d.All, " ", d.Window) != want {
				t.Errorf("%s: %v %v, want %s", address, d.All, d.Window, want)
			}
		}
	})
}
