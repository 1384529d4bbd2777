package leader

import (
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/leader/batch"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

// rebinder changes the address or selector of a subscription while keeping its backlog (a "rebind"). The requests come from the
// meta group, and run one at a time. A cursor is the shard's state for one subscription, and a batch is the Raft command that the
// leader is building.
//
// If the cursor shares its feed (the log of its messages) with other cursors, the cursor first needs a private copy of the feed,
// called a fork. Each batch copies some of the messages' records (their metadata), until the fork is complete; see
// shard/rebind.go. A final shard.Rebind operation makes the change. Each step is derived from the applied state, so a new leader
// continues the rebind when meta retries the request.
type rebinder struct {
	*env
	onRebound func(before, after *shard.Cursor) // called after a batch has rebound a cursor

	pending  []rebindJob   // the first job is in progress
	proposed *shard.Cursor // the cursor that the batch rebinds, as of before the batch; nil if none

	// mustYield makes the rebinder skip the next batch if publishes are waiting. It is set after each Rebind: a batch with a
	// Rebind cannot carry publishes, so a series of rebinds would otherwise starve the publishers (G15).
	mustYield bool
}

type rebindJob struct {
	*pb.RebindRequest
	reply replyFunc
}

// rebind handles pb.RebindRequest.
func (r *rebinder) rebind(req *pb.RebindRequest, reply replyFunc) {
	r.pending = append(r.pending, rebindJob{req, reply})
}

// collect answers the requests that are complete, and adds a step of the next request to the batch.
func (r *rebinder) collect(b *batch.Batch, publishesWait bool) {
	yields := r.mustYield && publishesWait
	r.mustYield = false
	for len(r.pending) > 0 && !yields {
		job := r.pending[0]
		done, err := r.step(b, job)
		if !done {
			return
		}
		job.reply(nil, err)
		r.pending = r.pending[1:]
	}
}

// step adds the next operation of a request, a Fork or the final Rebind, to the batch, and returns false. If the request has
// already succeeded or has failed, step adds nothing and returns true.
func (r *rebinder) step(b *batch.Batch, job rebindJob) (done bool, err error) {
	cur, ok := r.machine.Cursor(job.Sub)
	switch {
	case !ok:
		return true, errNoCursor(job.Sub)
	case job.Version <= cur.BindingVersion:
		return true, nil
	case job.Address == "" || cur.IsHistory() || cur.IsQueue():
		return true, rpc.Errorf(amqp.ErrCondPreconditionFailed, "%q is not a subscription, or its new address is empty", cur.Name)
	}
	// ReadFork returns the next records to copy, or nil if the cursor is ready for the Rebind. The fork must catch up with a feed
	// that is still growing. Using half of each command for that is enough at any publish rate, because copying a record takes
	// fewer bytes than the publish that created it.
	fork, size, err := r.machine.ReadFork(job.Sub, r.cfg.CommandBytes/2)
	if err != nil {
		return true, &rpc.UnavailableError{Text: err.Error()}
	}
	if fork != nil {
		b.Cmd.Fork = append(b.Cmd.Fork, fork)
		b.Size += size
		// Even if the fork is now complete, leave the Rebind to the next command. Otherwise a concurrent read could be directed
		// to the new feed before the last records are in storage.
		feed, _ := r.machine.Feed(cur.Feed)
		b.CompletesFork = fork.Through == feed.Head.Seq
		return false, nil
	}
	b.Cmd.Rebind = append(b.Cmd.Rebind, &shard.Rebind{
		Sub: job.Sub, Address: []byte(job.Address), Selector: []byte(job.Selector), Definition: job.Definition, Version: job.Version,
	})
	r.proposed = &cur
	r.mustYield = true
	return false, nil
}

func (r *rebinder) applied() {
	before := r.proposed
	if before == nil {
		return
	}
	r.proposed = nil
	// Check that the Rebind has taken effect. The state machine ignores it if, for example, the same command added another cursor
	// to the feed. The request is still pending then, and its next step begins a fork.
	if after, ok := r.machine.Cursor(before.Sub); ok && after.BindingVersion != before.BindingVersion {
		r.onRebound(before, &after)
	}
}

// failAll fails all requests when this replica stops leading. A proposed Rebind may still take effect, so unknown must be an
// error that says that the outcome is unknown.
func (r *rebinder) failAll(unknown error) {
	for _, job := range r.pending {
		job.reply(nil, unknown)
	}
}
