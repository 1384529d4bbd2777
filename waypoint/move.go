package waypoint

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/internal/leader"
	"github.com/posthouse/posthouse/waypoint/model"
)

// mover takes messages from the shards that are led here to other addresses, the way that a publisher's take: through this node's agent.
type mover struct{ w *Waypoint }

// DeadLetters goes by the policy in this node's replica of meta, which is there as soon as a shard is, and, since that may be behind, by the one that its agent has
// confirmed to know.
func (m mover) DeadLetters(address string, cause model.Cause) string {
	expired := cause == model.CauseExpired
	if policy, _ := m.w.meta.machine.Policy(); policy != nil {
		if to := policy.DeadLetterAddressFor(address, expired); to != "" {
			return to
		}
	}
	select {
	case <-m.w.opened:
		return m.w.client.DeadLetterAddress(address, expired)
	default:
		return ""
	}
}

var (
	errNobody  = errors.New("nobody keeps it there")
	errUnknown = errors.New("it is not known whether it is kept")
)

// Move publishes messages together, and waits for all of their answers, or for the end of ctx: then nobody waits for what is left.
func (m mover) Move(ctx context.Context, list []leader.Letter) []error {
	errs := make([]error, len(list))
	for i := range errs {
		errs[i] = errUnknown
	}
	select {
	case <-m.w.opened:
	case <-ctx.Done():
		return errs
	}
	answers := make(chan answer, 2*len(list)) // a rest may fail while its publish is refused
	waits := make(map[int]bool, len(list))
	for i := range list {
		l := &list[i]
		if errs[i] = m.admit(ctx, l.Address); errs[i] != nil {
			continue
		}
		waits[i] = true
		p := store.Publish{Address: l.Address, Payload: l.Payload, Key: &l.Key, TargetSub: l.Only, Receipt: receipt{i, answers}, Cancel: ctx.Done()}
		if l.Rest != nil {
			p.Tail = rest{l.Rest, receipt{i, answers}}
		}
		errs[i] = errUnknown
		m.w.client.Publish(p)
	}
	for len(waits) > 0 {
		select {
		case a := <-answers:
			if waits[a.of] {
				errs[a.of] = a.err
				delete(waits, a.of)
			}
		case <-ctx.Done():
			return errs
		}
	}
	return errs
}

// answer is that of one message of a list.
type answer struct {
	of  int
	err error
}

type receipt struct {
	of int
	to chan<- answer // has room for all
}

func (r receipt) Done(a store.Result) { r.to <- answer{r.of, errorOf(a)} }

// rest answers for its publish when it fails, which the agent does not: the message was given up while it was read.
type rest struct {
	leader.Rest
	receipt receipt
}

func (r rest) Read(b []byte) (int, error) {
	n, err := r.Rest.Read(b)
	if err != nil && !errors.Is(err, io.EOF) {
		r.receipt.to <- answer{r.receipt.of, err}
	}
	return n, err
}

// admit waits until a message can be handed over, or is not to be.
func (m mover) admit(ctx context.Context, address string) error {
	for {
		switch a := m.w.client.Admit(address); a.Kind {
		case store.Durable:
			return nil
		case store.Reject:
			return a.Err
		case store.Direct:
			return errNobody
		}
		select {
		case <-time.After(20 * time.Millisecond):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func errorOf(a store.Result) error {
	switch {
	case a.Kind == store.Committed:
		return nil
	case a.Kind == store.Unmatched:
		return errNobody
	case a.Err != nil:
		return a.Err
	}
	return errUnknown
}
