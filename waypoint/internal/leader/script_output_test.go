package leader

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

func (s *script) printf(format string, args ...any) {
	s.output = append(s.output, fmt.Sprintf(format, args...))
}

// printReceived prints what the routers have received since the last command, the publisher first, and the new dead letters.
func (s *script) printReceived() {
	if i := s.routerIndex(scriptPublisher); i >= 0 {
		s.printRouter(s.routers[i]) // its acknowledgements say which payloads the deliveries must have
	}
	for _, router := range s.routers {
		s.printRouter(router)
	}
	s.ts.wait()
	s.mover.set(func(o *fakeMover) {
		for _, m := range o.got[s.moved:] {
			s.printf("moved %s", showMoved(s.ts.t, m))
		}
		s.moved = len(o.got)
	})
}

func (s *script) printRouter(router *fakeClient) {
	// Consecutive deliveries that differ only in their seqs share a line.
	var line struct {
		consumer, remarks string
		seqs              []uint64
	}
	endLine := func() {
		if len(line.seqs) > 0 {
			s.printf("%s gets %s%s", line.consumer, showSeqs(line.seqs), line.remarks)
		}
		line.seqs = nil
	}
	for _, m := range router.messages() {
		d, ok := m.(*rpc.Deliver)
		if !ok {
			endLine()
			s.printMessage(router, m)
			continue
		}
		want := s.stored[d.Seq-1]
		if string(d.Payload) != want.payload {
			s.ts.t.Errorf("message %d has the payload %q, want %q", d.Seq, d.Payload, want.payload)
		}
		if hasAge := d.AgeMS != 0; hasAge != want.hasTTL {
			s.ts.t.Errorf("message %d has the age %d ms, want an age exactly if it has a TTL (%t)", d.Seq, d.AgeMS, want.hasTTL)
		}
		consumer := s.consumerOf(router.name, d.Sub, d.Gen)
		s.consumers[consumer].got[d.Seq] = *d
		remarks := showDeliveryDetails(d)
		if consumer != line.consumer || remarks != line.remarks || d.Gap != nil {
			endLine()
		}
		line.consumer = consumer
		line.remarks = remarks
		line.seqs = append(line.seqs, d.Seq)
	}
	endLine()
}

func (s *script) consumerOf(router string, sub, gen uint64) string {
	for name, x := range s.consumers {
		if x.router == router && x.sub == sub && x.gen == gen {
			return name
		}
	}
	s.ts.t.Fatalf("%s has received a message for the link %d.%d, which it does not have", router, sub, gen)
	return ""
}

func (s *script) printMessage(from *fakeClient, m rpc.Message) {
	router := from.name
	switch m := m.(type) {
	case *pb.Welcome:
		s.checkWelcome(from, m)
	case *rpc.PublishAck:
		s.recordStored(m)
		if s.showAcks || len(m.Exceptions) > 0 {
			s.printf("%s: %s", router, show(m))
		}
	case *pb.Attached:
		s.printf("%s is attached, backlog %d%s", s.consumerOf(router, m.Sub, m.Gen), m.Status.Messages, showRole(m.Status))
	case *pb.StatusUpdate:
		s.printf("%s has the status backlog %d, gap %d%s",
			s.consumerOf(router, m.Sub, m.Gen), m.Status.Messages, m.Status.Unreported, showRole(m.Status))
	case *rpc.OutcomeAck:
		var list []uint64
		for _, item := range m.Items {
			list = append(list, item.Seq)
		}
		result := "committed"
		if m.Ignored {
			result = "ignored"
		}
		s.printf("%s: outcome of %s %s", s.consumerOf(router, m.Sub, m.Gen), showSeqs(list), result)
	case *pb.Drained:
		s.printf("%s is drained to %d", s.consumerOf(router, m.Sub, m.Gen), m.Limit)
	case *pb.Detached:
		s.printf("%s is detached", s.consumerOf(router, m.Sub, m.Gen))
	case *pb.LinkEnded:
		s.printf("%s is ended with %s", s.consumerOf(router, m.Sub, m.Gen), m.Condition)
	default:
		s.printf("%s: %s", router, show(m))
	}
}

// checkWelcome prints a Welcome only if it says more than that the router's stream continues where it was.
func (s *script) checkWelcome(router *fakeClient, m *pb.Welcome) {
	process := fmt.Sprint(router.name, "/", router.incarnation)
	if !slices.Contains(s.streams, process) {
		s.streams = append(s.streams, process)
	}
	usual := &pb.Welcome{Stream: uint64(slices.Index(s.streams, process) + 1)}
	if router.name == scriptPublisher {
		usual.LastSeq = s.answered
	}
	if show(m) != show(usual) {
		s.printf("%s: %s", router.name, show(m))
	}
}

// recordStored gives the next seqs to the publishes that ack reports as stored.
func (s *script) recordStored(ack *rpc.PublishAck) {
	for s.answered < ack.Through {
		s.answered++
		if !slices.ContainsFunc(ack.Exceptions, func(x rpc.PublishException) bool { return x.StreamSeq == s.answered }) {
			s.stored = append(s.stored, s.published[s.answered-1])
		}
	}
}

// showSeqs formats seqs in their order, with three or more consecutive ones as a range: "1-3 7 8".
func showSeqs(list []uint64) string {
	var parts []string
	for len(list) > 0 {
		n := 1
		for n < len(list) && list[n] == list[n-1]+1 {
			n++
		}
		if n < 3 {
			n = 1
			parts = append(parts, fmt.Sprint(list[0]))
		} else {
			parts = append(parts, fmt.Sprintf("%d-%d", list[0], list[n-1]))
		}
		list = list[n:]
	}
	return strings.Join(parts, " ")
}

// showDeliveryDetails formats what distinguishes d from a plain first delivery.
func showDeliveryDetails(d *rpc.Deliver) (text string) {
	if d.Redelivered {
		text += " again"
	}
	if d.Attempts > 0 {
		text += fmt.Sprintf(", attempts %d", d.Attempts)
	}
	if d.Interrupted > 0 {
		text += fmt.Sprintf(", interrupted %d", d.Interrupted)
	}
	if d.AgeMS > 1 { // 1 only says that the message has an expiry
		text += fmt.Sprintf(", age %v", time.Duration(d.AgeMS)*time.Millisecond)
	}
	if d.Gap != nil {
		text += fmt.Sprintf(", gap %d", d.Gap.Messages)
		for cause, n := range d.Gap.Causes {
			if n > 0 {
				text += fmt.Sprintf(" %s:%d", model.Cause(cause), n)
			}
		}
	}
	return text
}

func showRole(status *pb.SubscriptionStatus) (text string) {
	if status.Standby {
		text += ", standby"
	}
	if status.PausedUntil != 0 {
		text += ", paused"
	}
	return text
}

// showScriptStalls formats each stall as its reason, count and detail.
func showScriptStalls(stalls []*pb.Stall) (list []string) {
	for _, s := range stalls {
		list = append(list, strings.TrimSuffix(fmt.Sprintf("%s:%d:%s", s.Reason, s.Count, s.Detail), ":"))
	}
	return list
}
