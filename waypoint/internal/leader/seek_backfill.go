package leader

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
	"github.com/posthouse/posthouse/waypoint/model"
)

// backfill extends topics backward with the records of their histories (see shard/history.go). It handles one small
// chunk at a time in the whole shard, and reads it off the loop, so it adds little to any command and to the latency of
// live messages.
type backfill struct {
	*env
	pacer    *replayPacer
	queue    []backfillRequest // the first one is in progress
	chunk    *shard.Prepend    // read, and waiting for a batch
	proposed bool
}

// backfillRequest asks for one chunk of the messages after a seq.
type backfillRequest struct {
	topic, source, after uint64
	done                 func(error)
}

// maxBackfillMessages bounds the source records of one chunk. With a selector, readChunkBytes also bounds their
// payloads.
const maxBackfillMessages = 512

// extend calls done when one more chunk has been applied or has turned out to be stale.
func (f *backfill) extend(topic, source, after uint64, done func(error)) {
	if f.queue = append(f.queue, backfillRequest{topic, source, after, done}); len(f.queue) == 1 {
		f.read()
	}
}

// read starts reading the chunk of the first request.
func (f *backfill) read() {
	req := f.queue[0]
	topic, ok := f.machine.Topic(req.topic)
	if !ok || topic.Trimmed.Seq <= req.after {
		f.epoch.Post(func() { f.finish(nil) })
		return
	}
	paced, n := f.pacer.active(), maxBackfillMessages
	if paced {
		n = pacedBackfillMessages
	}
	f.pacer.read(paced, func(m *shard.Machine) {
		chunk, err := readBackfill(m, &topic, req, n)
		f.epoch.Post(func() {
			if f.chunk = chunk; err != nil {
				f.finish(err)
			}
		})
	})
}

func (f *backfill) finish(err error) {
	done := f.queue[0].done
	if f.queue = slices.Delete(f.queue, 0, 1); len(f.queue) > 0 {
		f.read()
	}
	done(err)
}

func (f *backfill) collect(b *batch) {
	if f.chunk != nil {
		b.cmd.Prepend = append(b.cmd.Prepend, f.chunk)
		b.size += 2 * opBytes * len(f.chunk.Messages)
		f.chunk, f.proposed = nil, true
	}
}

func (f *backfill) applied() {
	if f.proposed {
		f.proposed = false
		f.finish(nil)
	}
}

func (f *backfill) failAll(err error) {
	for _, req := range f.queue {
		req.done(err)
	}
}

// readBackfill reads the source's n newest messages before the start of a topic, and returns those that belong to its
// view. If the source is trimmed meanwhile, the result lacks messages, but is then ignored as stale.
func readBackfill(m *shard.Machine, topic *shard.Topic, req backfillRequest, n int) (*shard.Prepend, error) {
	chunk := &shard.Prepend{Topic: topic.ID, Source: req.source, After: req.after, Through: topic.Trimmed.Seq}
	messages, err := m.MessagesBefore(req.source, chunk.After, chunk.Through, n)
	if err != nil {
		return nil, err
	}
	if len(messages) == n {
		chunk.After = messages[len(messages)-1].Seq - 1
	}
	messages = slices.DeleteFunc(messages, func(msg shard.Message) bool {
		return msg.Address != "" && !model.Subscribes(topic.Address, msg.Address)
	})
	if topic.Selector != "" {
		for i, size := 0, 0; i < len(messages); i++ {
			if size += messages[i].PayloadLen(); size >= readChunkBytes {
				messages, chunk.After = messages[:i+1], messages[i].Seq-1
			}
		}
		if messages, err = selectMessages(m, topic.Selector, messages); err != nil {
			return nil, err
		}
	}
	var size shard.Totals
	for i := range messages {
		chunk.Messages = append(chunk.Messages, messages[i].Prepended())
		size = size.Add(messages[i].Range().Totals())
	}
	if !topic.Trimmed.Totals.Covers(size) {
		return nil, rpc.Errorf(condPrecondition, "the messages up to sequence %d cannot be replayed to this subscription; "+
			"choose a later position", chunk.Through)
	}
	return chunk, nil
}
