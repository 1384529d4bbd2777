package ledger

import (
	"strings"
	"testing"
)

// Verify reports each kind of violation, and nothing that is allowed.
func TestVerify(t *testing.T) {
	for name, test := range map[string]struct {
		play func(l *Ledger, p *Publisher, s *Subscriber)
		want string // part of the only violation; empty for none
	}{
		"all delivered": {func(l *Ledger, p *Publisher, s *Subscriber) {
			send(p, Accepted, Accepted)
			receive(s, "p/0", "p/1")
		}, ""},
		"sent before the subscription": {func(l *Ledger, p *Publisher, s *Subscriber) {
			send(p, Accepted)
			l.Subscriber("late", "a")
			receive(s, "p/0")
		}, ""},
		"a replica needs everything": {func(l *Ledger, p *Publisher, s *Subscriber) {
			send(p, Accepted)
			receive(s, "p/0")
			receive(l.Replica("r", "a"), "p/0")
			l.Replica("r", "a")
		}, "r: LOST 1 accepted"},
		"sent after the end": {func(l *Ledger, p *Publisher, s *Subscriber) {
			l.End(s)
			send(p, Accepted)
		}, ""},
		"publisher started after the end": {func(l *Ledger, p *Publisher, s *Subscriber) {
			l.End(s)
			send(l.Publisher("late", "a"), Accepted)
		}, ""},
		"lost":           {func(l *Ledger, p *Publisher, s *Subscriber) { send(p, Accepted, Accepted); receive(s, "p/0") }, "LOST 1 accepted"},
		"unexpected gap": {func(l *Ledger, p *Publisher, s *Subscriber) { send(p, Accepted); s.AddGap(1) }, "LOST 1 accepted"},
		"dropped and reported": {func(l *Ledger, p *Publisher, s *Subscriber) {
			s.MayDrop()
			send(p, Accepted, Accepted)
			receive(s, "p/1")
			s.AddGap(1)
		}, ""},
		"gap too small": {func(l *Ledger, p *Publisher, s *Subscriber) { s.MayDrop(); send(p, Accepted, Accepted); s.AddGap(1) }, "LOST 1 accepted"},
		"lost to a partition and reported": {func(l *Ledger, p *Publisher, s *Subscriber) {
			s.MayLoseToPartition("p")
			send(p, Accepted, Accepted)
			s.SetPartitionLoss(5)
			l.EndPartition(s)
			send(p, Accepted)
			receive(s, "p/2")
		}, ""},
		"partition loss exceeds the report": {func(l *Ledger, p *Publisher, s *Subscriber) {
			s.MayLoseToPartition("p")
			send(p, Accepted, Accepted)
			s.SetPartitionLoss(1)
		}, "2 messages were lost to a partition, but at most 1 were reported"},
		"lost after the partition": {func(l *Ledger, p *Publisher, s *Subscriber) {
			s.MayLoseToPartition("p")
			l.EndPartition(s)
			send(p, Accepted)
			s.SetPartitionLoss(5)
		}, "LOST 1 accepted"},
		"lost at a connected router": {func(l *Ledger, p *Publisher, s *Subscriber) {
			s.MayLoseToPartition("q")
			send(p, Accepted)
			s.SetPartitionLoss(5)
		}, "LOST 1 accepted"},
		"unknown may be missing":   {func(l *Ledger, p *Publisher, s *Subscriber) { send(p, Unknown) }, ""},
		"unknown may be delivered": {func(l *Ledger, p *Publisher, s *Subscriber) { send(p, Unknown); receive(s, "p/0") }, ""},
		"pending may be delivered": {func(l *Ledger, p *Publisher, s *Subscriber) { p.Send(); receive(s, "p/0") }, ""},
		"refused but delivered":    {func(l *Ledger, p *Publisher, s *Subscriber) { send(p, Refused); receive(s, "p/0") }, "was refused"},
		"out of order":             {func(l *Ledger, p *Publisher, s *Subscriber) { send(p, Accepted, Accepted); receive(s, "p/1", "p/0") }, "out of order"},
		"duplicated":               {func(l *Ledger, p *Publisher, s *Subscriber) { send(p, Accepted); receive(s, "p/0", "p/0") }, "delivered twice"},
		"invented":                 {func(l *Ledger, p *Publisher, s *Subscriber) { receive(s, "p/0") }, "never sent"},
		"another address":          {func(l *Ledger, p *Publisher, s *Subscriber) { send(l.Publisher("q", "b"), Accepted); receive(s, "q/0") }, "not to a"},
		"silent repeat": {func(l *Ledger, p *Publisher, s *Subscriber) {
			s.MayRepeat()
			send(p, Accepted)
			receive(s, "p/0", "p/0")
		}, "without a redelivery flag"},
		"flagged repeat": {func(l *Ledger, p *Publisher, s *Subscriber) {
			s.MayRepeat()
			send(p, Accepted)
			receive(s, "p/0")
			s.Received(Delivery{ID: "p/0", Redelivered: true})
		}, ""},
		"repeat after a failure": {func(l *Ledger, p *Publisher, s *Subscriber) {
			s.MayRepeat()
			send(p, Accepted)
			receive(s, "p/0")
			s.Received(Delivery{ID: "p/0", Count: 1})
		}, ""},
		"repeat after the committed ack": {func(l *Ledger, p *Publisher, s *Subscriber) {
			s.MayRepeat()
			send(p, Accepted)
			receive(s, "p/0")
			s.AckCommitted("p/0")
			s.Received(Delivery{ID: "p/0", Redelivered: true})
		}, "after its acknowledgement was committed"},
		"allowed to miss": {func(l *Ledger, p *Publisher, s *Subscriber) {
			s.MayMiss()
			send(p, Accepted, Accepted)
			receive(s, "p/1")
		}, ""},
		"false redelivery flag": {func(l *Ledger, p *Publisher, s *Subscriber) {
			s.Exact()
			send(p, Accepted)
			s.Received(Delivery{ID: "p/0", Redelivered: true})
		}, "flagged as a redelivery"},
		"an earlier link read late": {func(l *Ledger, p *Publisher, s *Subscriber) {
			send(p, Accepted, Accepted)
			s.Received(Delivery{ID: "p/1", Link: 2})
			s.Received(Delivery{ID: "p/0", Link: 1})
		}, ""},
		"a later link out of order": {func(l *Ledger, p *Publisher, s *Subscriber) {
			send(p, Accepted, Accepted)
			s.Received(Delivery{ID: "p/1", Link: 1})
			s.Received(Delivery{ID: "p/0", Link: 2})
		}, "out of order"},
		"unexpected repeat": {func(l *Ledger, p *Publisher, s *Subscriber) {
			send(p, Accepted)
			receive(s, "p/0")
			s.Received(Delivery{ID: "p/0", Redelivered: true})
		}, "delivered twice"},
	} {
		t.Run(name, func(t *testing.T) {
			l := New()
			p, s := l.Publisher("p", "a"), l.Subscriber("s", "a")
			test.play(l, p, s)
			v := l.Verify()
			switch {
			case test.want == "" && !v.OK():
				t.Errorf("unexpected violations: %s", v)
			case test.want != "" && (len(v.Violations) != 1 || !strings.Contains(v.Violations[0], test.want)):
				t.Errorf("want one violation with %q, got %s", test.want, v)
			}
		})
	}
}

func TestOutstandingCountsMissingAndPendingMessages(t *testing.T) {
	l := New()
	p := l.Publisher("p", "a")
	send(p, Accepted) // before the subscription
	s := l.Subscriber("s", "a")
	send(l.Publisher("q", "b"), Accepted) // to another address
	send(p, Accepted, Refused, Unknown, Accepted)
	p.Send()
	want := func(missing, pending int) {
		t.Helper()
		if m, u := l.Outstanding(s); m != missing || u != pending {
			t.Errorf("got %d missing and %d pending, want %d and %d", m, u, missing, pending)
		}
	}
	want(2, 1)
	receive(s, "p/4")
	want(1, 1)
	l.End(s)
	p.Settle(5, Accepted)
	send(p, Accepted) // after the end
	want(2, 0)
	receive(s, "p/1", "p/5")
	want(0, 0)
}

func TestSettleTwicePanics(t *testing.T) {
	p := New().Publisher("p", "a")
	n, _ := p.Send()
	p.Settle(n, Accepted)
	defer func() {
		if recover() == nil {
			t.Error("a second outcome did not panic")
		}
	}()
	p.Settle(n, Refused)
}

func send(p *Publisher, outcomes ...Outcome) {
	for _, o := range outcomes {
		n, _ := p.Send()
		p.Settle(n, o)
	}
}

func receive(s *Subscriber, ids ...string) {
	for _, id := range ids {
		s.Received(Delivery{ID: id})
	}
}
