package leader

import (
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// What a message lists is bounded, since a body is (peer.MaxBody): one that is larger ends the session, and the next session would begin with
// the same one.
const (
	listBytes    = rpc.BatchBytes // of one message
	namedBytes   = 1 << 20        // of the refusals of a Welcome that are told whole
	settledItems = 4096           // of a Committed
)

// refusalBytes is about what a refusal takes.
func refusalBytes(f *pb.Refusal) int { return 48 + len(f.Condition) + len(f.Subscription) }

// sayAnswers answers publishes, in as many messages as it takes.
func (s *session) sayAnswers(a *rpc.PublishAck) {
	from, bytes := 0, 0
	for i := range a.Exceptions {
		x := &a.Exceptions[i]
		if bytes += 16; x.Refusal != nil {
			bytes += refusalBytes(x.Refusal)
		}
		if bytes >= listBytes && i+1 < len(a.Exceptions) {
			s.say(&rpc.PublishAck{Through: x.StreamSeq, Exceptions: a.Exceptions[from : i+1]})
			from, bytes = i+1, 0
		}
	}
	s.say(&rpc.PublishAck{Through: a.Through, Exceptions: a.Exceptions[from:]})
}

// boundRefused takes from refusals, which a Welcome must list all, who is to blame, once what was said of that is enough.
func boundRefused(list []*pb.RefusedPublish) {
	bytes := 0
	for i := range list {
		if bytes += refusalBytes(list[i].Refusal); bytes > namedBytes {
			list[i].Refusal.Subscription = ""
		}
	}
}

// sayCommitted tells that outcomes are in the state.
func (s *session) sayCommitted(c *rpc.OutcomeAck) {
	for len(c.Items) > settledItems {
		s.say(&rpc.OutcomeAck{Sub: c.Sub, Gen: c.Gen, Items: c.Items[:settledItems]})
		c.Items = c.Items[settledItems:]
	}
	s.say(c)
}
