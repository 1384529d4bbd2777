package meta

import (
	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// A subscription may have been removed by mistake: clients close links where they mean to leave. So its backlog stays for a while, and its capture
// with it, while its names are free at once. Until then it can come back; then it goes like any other.
type (
	// shelve is remove, with so many milliseconds to come back.
	shelve struct {
		id, gen uint64
		reason  string
		keep    int64
	}
	// replace is activate of a subscription that takes the names of another one, which has so long to come back.
	replace struct {
		id   uint64
		keep int64
	}
	// unshelve takes a deleted subscription back, under these names.
	unshelve struct {
		id       uint64
		identity rpc.Identity
	}
	// discard ends the time to come back: when it is over by this entry's clock, or early, for a reason.
	discard struct {
		id    uint64
		early string
	}
)

// deletion is when a Deleted subscription was removed, and until when it can come back, both in the entries' time.
type deletion struct{ At, Until int64 }

// deadline returns the elapsed time at which the undelete window closes.
func (d deletion) deadline(timeline *clustertime.Timeline) int64 {
	return timeline.Deadline(d.At, d.Until-d.At)
}

// wall converts both times to Unix milliseconds.
func (d deletion) wall(timeline *clustertime.Timeline) deletion {
	at := timeline.Wall(d.At)
	return deletion{At: at, Until: at + d.Until - d.At}
}

func (*shelve) kind() opKind   { return kindShelve }
func (*replace) kind() opKind  { return kindReplace }
func (*unshelve) kind() opKind { return kindUnshelve }
func (*discard) kind() opKind  { return kindDiscard }

func (o *shelve) append(b []byte) []byte {
	return appendInt(AppendText(appendUint(appendUint(b, o.id), o.gen), o.reason), o.keep)
}
func (o *shelve) read(f *Fields) {
	o.id, o.gen, o.reason, o.keep = f.Uint(), f.Uint(), f.Text(), f.Int()
}

func (o *replace) append(b []byte) []byte { return appendInt(appendUint(b, o.id), o.keep) }
func (o *replace) read(f *Fields)         { o.id, o.keep = f.Uint(), f.Int() }

func (o *unshelve) append(b []byte) []byte { return appendIdentity(appendUint(b, o.id), o.identity) }
func (o *unshelve) read(f *Fields)         { o.id, o.identity = f.Uint(), readIdentity(f) }

func (o *discard) append(b []byte) []byte { return AppendText(appendUint(b, o.id), o.early) }
func (o *discard) read(f *Fields)         { o.id, o.early = f.Uint(), f.Text() }

func (o *shelve) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil || s.State.ended() {
		return outcome{}
	}
	if o.gen != 0 && o.gen != s.Gen {
		return outcome{code: codeStale, gen: s.Gen}
	}
	out := outcome{gen: s.Gen, previous: s.attachedRouter()}
	a.startDeleting(o.id, o.reason, o.keep)
	return out
}

func (o *replace) apply(a *applyContext) outcome { return a.activate(o.id, o.keep) }

// startDeleting frees the names at once, as startRemoving does. Nobody can have published for a subscription that was never active. A kept address goes at once:
// it begins anew with the next message, and there is one of it.
func (a *applyContext) startDeleting(id uint64, reason string, keep int64) {
	if s := a.subs[id]; s.State != Active || s.Identity.Queue || keep <= 0 {
		a.startRemoving(id, reason)
		return
	}
	a.change(id, func(s *Subscription) {
		s.State, s.Reason, s.Deletion = Deleted, reason, deletion{a.time, a.time + keep}
		s.LimitsVersion = a.index // the shard has to know
	})
}

func (o *unshelve) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	if s == nil || s.State != Deleted {
		return outcome{code: codeNotFound}
	}
	k := nameKeyOf(o.identity)
	if id, taken := a.names[k]; taken {
		return outcome{code: codeNameTaken, id: id}
	}
	if id, taken := a.replacements[k]; taken {
		return outcome{code: codeNameTaken, id: id}
	}
	a.change(o.id, func(s *Subscription) {
		s.State, s.Reason, s.Deletion, s.Identity = Active, "", deletion{}, o.identity
		s.LimitsVersion, s.DetachedAt, s.DetachEvent = a.index, a.time, connectionClosed
		// Whoever brings it back need not be there at once. The next link says anew how long it is to live.
		s.Terminus.Durable, s.Terminus.ExpiryPolicy = 2, "never"
	})
	return outcome{}
}

func (o *discard) apply(a *applyContext) outcome {
	s := a.subs[o.id]
	switch {
	case s == nil || s.State != Deleted:
		return outcome{code: codeNotFound}
	case o.early == "" && a.time < s.Deletion.deadline(a.timeline):
		return outcome{code: codeTooEarly}
	}
	reason := s.Reason
	if o.early != "" {
		reason += "; " + o.early
	}
	a.startRemoving(o.id, reason)
	return outcome{}
}
