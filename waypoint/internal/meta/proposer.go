package meta

import (
	"log/slog"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/waypoint/internal/loop"
)

// proposer batches operations into Raft commands. At most one command is in flight, and the operations that arrive meanwhile form
// the next command. An operation on an idle leader is therefore not delayed, and ten thousand new subscriptions take only tens of
// log entries.
type proposer struct {
	loop  *loop.Epoch
	log   *slog.Logger
	level func() uint32 // returns the cluster's feature level
	// When a command has been applied, onEpoch is called once with the resulting epoch (Machine.Epoch). Then, for each operation,
	// onOp is called, followed by the operation's own callback.
	onEpoch func(epoch uint64)
	onOp    func(op, outcome)

	queue []proposal // not proposed yet
}

type proposal struct {
	op   op
	done func(outcome) // may be nil
}

const (
	maxCommandBytes = 512 << 10 // the size at which a command takes no further operations
	opFramingBytes  = 8         // approximate size of the tags and lengths around an operation
)

// add queues an operation. Operations are applied in the order added. done, if not nil, receives the outcome, but is never called
// if the leadership ends first.
func (p *proposer) add(o op, done func(outcome)) {
	p.queue = append(p.queue, proposal{o, done})
}

// backlog returns the number of operations that have not been proposed yet.
func (p *proposer) backlog() int { return len(p.queue) }

// flush proposes the next command, unless a command is in flight.
func (p *proposer) flush() {
	if p.loop.Proposing() || len(p.queue) == 0 {
		return
	}
	var ops []op
	for size := 0; len(ops) < min(len(p.queue), maxOps) && size < maxCommandBytes; {
		o := p.queue[len(ops)].op
		ops = append(ops, o)
		size += proto.Size(o) + opFramingBytes
	}
	batch := p.queue[:len(ops):len(ops)]
	p.queue = p.queue[len(ops):]
	data, err := encodeCommand(p.level(), ops...)
	if err != nil {
		// Only invalid UTF-8 fails to encode, and decoded requests contain none, so this is a bug. Restarting the controller
		// fails the pending requests and leaves no component waiting for an outcome.
		p.log.Error("meta could not encode a command", "error", err)
		p.loop.Restart("a command could not be encoded")
		return
	}
	p.loop.Propose(data, func(result any) { p.applied(batch, result.(*applyResult)) })
}

func (p *proposer) applied(batch []proposal, result *applyResult) {
	if result.err != nil {
		p.log.Error("meta could not decode its own command", "error", result.err)
	}
	p.onEpoch(result.epoch)
	for i, proposed := range batch {
		// A malformed command has no outcomes, but every operation's callback must still run.
		out := outcome{code: codeNotFound}
		if i < len(result.outcomes) {
			out = result.outcomes[i]
		}
		p.onOp(proposed.op, out)
		if proposed.done != nil {
			proposed.done(out)
		}
	}
}
