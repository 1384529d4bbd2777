package storeclient

import (
	"strconv"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
)

func TestG15NoticesDoNotFillThePublishStream(t *testing.T) {
	const flood = 2000
	run(t, Config{StreamMessages: flood / 2}, func(t *testing.T, w *harness) {
		w.meta.durable["a"] = true
		w.meta.lead("b", 1)
		w.wait("captured", func() bool { return w.client.Admit("a").Kind == store.Durable })
		r := newReceipts()
		notify := func(user, name string) {
			w.client.Publish(store.Publish{Origin: &model.Origin{Patterns: []string{"a"}}, User: user, Receipt: &receipt{r, name}})
		}
		for i := range flood {
			notify("flooder", strconv.Itoa(i))
		}
		if kind := w.client.Admit("a").Kind; kind != store.Durable {
			t.Errorf("other publishers get the admission %v", kind)
		}
		notify("site", "of another user")
		w.shard.lead("b", 1)
		w.wait("answered", func() bool { return r.count() == flood+1 })
		notify("flooder", "after the flood")
		w.wait("answered", func() bool { return r.count() == flood+2 })
		for _, name := range []string{"of another user", "after the flood"} {
			if result := r.of(name); result.Kind != store.Committed {
				t.Errorf("the notice %s: got %+v", name, result)
			}
		}
	})
}
