package inspect

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/transcript"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// A trace records the AMQP frames of one client connection, on the node that has the connection. The node that serves the
// operator's request polls that node for batches of frames, so tracing needs no stream between nodes. A trace stops automatically
// if it is not polled for traceIdleLimit.

const (
	maxTraces      = 16               // per node
	maxTraceBatch  = 512              // frames per poll
	tracePollWait  = time.Second      // how long a poll waits for frames
	traceIdleLimit = 15 * time.Second // how long a trace continues without a poll
)

// traceQuery is the request of opStartTrace. The response is a trace ID, which opPollTrace and opStopTrace take.
type traceQuery struct {
	Number  uint64
	Payload int
}

// traceBatch is the response to opPollTrace.
type traceBatch struct {
	Frames  []admin.Frame
	Dropped uint64 // frames omitted after the end of Frames
	Ended   bool
}

// TraceConnection starts a trace. The caller must iterate over the result, because only the end of the iteration stops the trace.
// The iterator yields batches of records, possibly empty, until ctx is done or a record has Ended or Error set.
func (s *Service) TraceConnection(ctx context.Context, req admin.TraceRequest) (iter.Seq[[]admin.Frame], error) {
	if err := s.checkNode(req.Node); err != nil {
		return nil, err
	}
	id, err := call[uint64](ctx, s, req.Node, opStartTrace, traceQuery{req.Number, req.Payload})
	if err != nil {
		return nil, err
	}
	return func(yield func([]admin.Frame) bool) {
		defer func() {
			_, _ = call[none](context.WithoutCancel(ctx), s, req.Node, opStopTrace, id) // if this fails, the trace expires
		}()
		for {
			batch, err := call[traceBatch](ctx, s, req.Node, opPollTrace, id)
			last := admin.Frame{Time: time.Now().UTC(), Dropped: batch.Dropped}
			if err != nil {
				last.Error = err.Error()
			} else if batch.Ended {
				last.Ended = "the connection has closed"
			}
			done := err != nil || batch.Ended
			if done || batch.Dropped > 0 {
				batch.Frames = append(batch.Frames, last)
			}
			if ctx.Err() != nil || !yield(batch.Frames) || done {
				return
			}
		}
	}, nil
}

func (s *Service) startTrace(_ context.Context, q traceQuery) (uint64, error) {
	id, err := s.traces.add(func() (*endpoint.Trace, error) { return s.router.TraceConnection(q.Number, q.Payload) })
	switch err {
	case nil:
		s.cfg.Logger.Info("operator started a connection trace", "connection", s.connectionID(q.Number), "payload", q.Payload)
		return id, nil
	case endpoint.ErrClosed:
		return 0, s.connectionNotFound(q.Number)
	}
	return 0, admin.Errorf(admin.ErrLimitExceeded, "too many traces: node %s allows %d, and %d per connection; stop another trace",
		s.name, maxTraces, endpoint.MaxTraces)
}

func (s *Service) stopTrace(_ context.Context, id uint64) (none, error) {
	s.traces.stop(id)
	return none{}, nil
}

// traceTable holds the traces of this node's connections.
type traceTable struct {
	mu   sync.Mutex
	byID map[uint64]*activeTrace
}

type activeTrace struct {
	*endpoint.Trace
	expiry *time.Timer
}

// add starts a trace with the callback, and returns the trace's ID. It fails if the table already has maxTraces traces.
func (tt *traceTable) add(start func() (*endpoint.Trace, error)) (uint64, error) {
	tt.mu.Lock()
	defer tt.mu.Unlock()
	if len(tt.byID) >= maxTraces {
		return 0, endpoint.ErrLimit
	}
	t, err := start()
	if err != nil {
		return 0, err
	}
	id := rand.Uint64() // random, so that a poll from before a restart matches no new trace
	tt.byID[id] = &activeTrace{t, time.AfterFunc(traceIdleLimit, func() { tt.stop(id) })}
	return id, nil
}

// poll returns the frames since the previous poll, and waits up to tracePollWait if there are none yet.
func (tt *traceTable) poll(ctx context.Context, id uint64) (b traceBatch, err error) {
	tt.mu.Lock()
	t := tt.byID[id]
	tt.mu.Unlock()
	if t == nil || !t.expiry.Reset(traceIdleLimit) {
		return b, admin.Errorf(admin.ErrNotFound, "the trace has expired because it was not read")
	}
	select {
	case <-t.Ready():
	case <-time.After(tracePollWait):
	case <-ctx.Done():
	}
	frames, dropped, ended := t.Next(maxTraceBatch)
	b = traceBatch{Dropped: dropped, Ended: ended}
	for i := range frames {
		b.Frames = append(b.Frames, frameView(&frames[i]))
	}
	if ended {
		tt.stop(id)
	}
	return b, nil
}

func (tt *traceTable) stop(id uint64) {
	tt.mu.Lock()
	t := tt.byID[id]
	delete(tt.byID, id)
	tt.mu.Unlock()
	if t != nil {
		t.expiry.Stop()
		t.Close()
	}
}

func (tt *traceTable) stopAll() {
	tt.mu.Lock()
	ids := slices.Collect(maps.Keys(tt.byID))
	tt.mu.Unlock()
	for _, id := range ids {
		tt.stop(id)
	}
}

func frameView(f *endpoint.TracedFrame) admin.Frame {
	decoded := transcript.Decode(amqp.FrameAMQP, f.Body)
	out := admin.Frame{
		Time: f.Time.UTC(), From: "client", Channel: f.Channel, Size: f.Size, Performative: decoded.Name, Text: decoded.String(),
		Payload: f.Payload, PayloadHead: hex.EncodeToString(f.Head), Dropped: f.Dropped,
	}
	if f.Sent {
		out.From = "node"
	}
	if len(decoded.Fields.Members) > 0 {
		out.Fields, _ = json.Marshal(decoded.Fields) // decoded fields can always be marshaled
	}
	return out
}
