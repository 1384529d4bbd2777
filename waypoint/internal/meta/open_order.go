package meta

import "google.golang.org/protobuf/proto"

// openOrder runs a router's requests to open one exclusive subscription in the order of their arrival.
//
// A router repeats a request that a busy leader has not answered in time. If the repetition finished first, the abandoned
// request would commit a newer generation, and so steal the subscription from its own link.
type openOrder struct {
	turns *turnQueue
	last  map[openKey]*request // the newest request that is not answered yet
}

type openKey struct {
	name   nameKey
	router routerID
}

// add calls start when the earlier requests with the same key are answered.
func (o *openOrder) add(key openKey, q *request, start func()) {
	previous := o.last[key]
	o.last[key] = q
	q.afterReply(func() {
		if o.last[key] == q {
			delete(o.last, key)
		}
	})
	if previous == nil {
		start()
		return
	}
	previous.afterReply(func() { o.turns.add(q, start) })
}

// afterReply calls fn when the request, which must be open, has been answered.
func (q *request) afterReply(fn func()) {
	reply := q.reply
	q.reply = func(response proto.Message, err error) {
		reply(response, err)
		fn()
	}
}
