package node

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"math/rand/v2"
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/transcript"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A trace is asked for in parts, by whichever node the operator talks to, of the node that has the connection. So it needs nothing between
// the nodes but questions, and a node that is asked no more ends it.

const (
	maxTraces = 16 // of a node

	traceWait   = time.Second      // how long a question waits for frames
	traceLife   = 15 * time.Second // after which a trace ends that nobody asks for
	traceFrames = 512              // in an answer

	maxTracePayload = 4096
)

// traceBatch answers opTrace.
type traceBatch struct {
	Trace  uint64        `json:"trace,omitempty"`
	Frames []admin.Frame `json:"frames,omitempty"`
	Missed uint64        `json:"missed,omitempty"` // behind the last
	Ended  bool          `json:"ended,omitempty"`
}

// traces are those of connections of this node.
type traces struct {
	mu  sync.Mutex
	all map[uint64]*tracing
}

type tracing struct {
	*endpoint.Trace
	expire *time.Timer
}

func (h *traces) begin(begin func() (*endpoint.Trace, error)) (uint64, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.all) >= maxTraces {
		return 0, endpoint.ErrLimit
	}
	t, err := begin()
	if err != nil {
		return 0, err
	}
	id := rand.Uint64N(1<<53-1) + 1
	h.all[id] = &tracing{t, time.AfterFunc(traceLife, func() { h.end(id) })}
	return id, nil
}

// next waits a while for frames. false: there is no such trace.
func (h *traces) next(ctx context.Context, id uint64) (b traceBatch, there bool) {
	h.mu.Lock()
	t := h.all[id]
	h.mu.Unlock()
	if t == nil || !t.expire.Reset(traceLife) {
		return b, false
	}
	wait := time.NewTimer(traceWait)
	defer wait.Stop()
	select {
	case <-t.Ready():
	case <-wait.C:
	case <-ctx.Done():
	}
	frames, missed, ended := t.Next(traceFrames)
	for i := range frames {
		b.Frames = append(b.Frames, frameView(&frames[i]))
	}
	b.Missed, b.Ended = missed, ended
	if ended {
		h.end(id)
	}
	return b, true
}

func (h *traces) end(id uint64) {
	h.mu.Lock()
	t := h.all[id]
	delete(h.all, id)
	h.mu.Unlock()
	if t != nil {
		t.expire.Stop()
		t.Close()
	}
}

func (h *traces) close() {
	h.mu.Lock()
	var ids []uint64
	for id := range h.all {
		ids = append(ids, id)
	}
	h.mu.Unlock()
	for _, id := range ids {
		h.end(id)
	}
}

func frameView(f *endpoint.TracedFrame) admin.Frame {
	said := transcript.Decode(amqp.FrameAMQP, f.Body)
	out := admin.Frame{Time: f.Time.UTC(), From: "client", Channel: f.Channel, Size: f.Size, Performative: said.Name, Text: said.String(), Payload: f.Payload, PayloadHead: hex.EncodeToString(f.Head), Dropped: f.Missed}
	if f.Sent {
		out.From = "node"
	}
	if len(said.Fields.Members) > 0 {
		out.Fields, _ = json.Marshal(said.Fields) // its values always marshal
	}
	return out
}

// trace streams the frames of a connection, a line of JSON each, until the client goes away or the connection is over.
func (a *adminServer) trace(w http.ResponseWriter, r *http.Request) {
	node, begin, err := a.connectionOf(r)
	if text := r.URL.Query().Get("payload"); text != "" && err == nil {
		if begin.Payload, err = strconv.Atoi(text); err != nil || begin.Payload < 0 || begin.Payload > maxTracePayload {
			err = badRequest("payload: %q is no number from 0 to %d", text, maxTracePayload)
		}
	}
	var batch traceBatch
	if err == nil {
		err = unreachable(node, a.node.questions.ask(r.Context(), node, opTrace, begin, &batch))
	}
	if err != nil {
		write(w, nil, err)
		return
	}
	more := connectionQuestion{Number: begin.Number, Trace: batch.Trace}
	defer func() {
		_ = a.node.questions.ask(context.WithoutCancel(r.Context()), node, opUntrace, more, nil) // if it is lost the trace ends by itself
	}()
	w.Header().Set("Content-Type", "application/x-ndjson")
	lines, flush := json.NewEncoder(w), http.NewResponseController(w)
	for flush.Flush() == nil {
		batch = traceBatch{}
		err := a.node.questions.ask(r.Context(), node, opTrace, more, &batch)
		for i := range batch.Frames {
			lines.Encode(batch.Frames[i])
		}
		last := admin.Frame{Time: time.Now().UTC(), Dropped: batch.Missed}
		switch {
		case r.Context().Err() != nil:
			return
		case err != nil:
			last.Error = unreachable(node, err).Error()
		case batch.Ended:
			last.Ended = "the connection is over"
		case batch.Missed == 0:
			continue
		}
		lines.Encode(last)
		if last.Ended != "" || last.Error != "" {
			_ = flush.Flush()
			return
		}
	}
}
