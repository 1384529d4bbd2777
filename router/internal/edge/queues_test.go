package edge

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// "Not a queue" would end the link of a client that needs one. Other clients can use the address as a topic meanwhile.
func TestG16LookupWithoutAnAnswerIsAnOutageIfAQueueIsRequired(t *testing.T) {
	endings := map[string]func(*queueLookups){
		"a timeout": func(q *queueLookups) { q.expire(time.Now().Add(time.Second)) },
		"no quorum": func(q *queueLookups) {
			q.complete("jobs", wire.QueueStatus{Refusal: wire.EncodeRefusal(errInteriorPartitioned)})
		},
	}
	for name, end := range endings {
		var lookups queueLookups
		isOutage := map[bool]bool{} // by whether a queue is required
		for _, required := range []bool{false, true} {
			done := func(_ bool, err *amqp.Error) { isOutage[required] = store.IsOutage(err) }
			lookups.add("jobs", queueLookup{required: required, deadline: time.Now(), done: done})
		}
		end(&lookups)
		if len(isOutage) != 2 || isOutage[false] || !isOutage[true] {
			t.Errorf("after %s: outages by requirement are %v", name, isOutage)
		}
	}
}
