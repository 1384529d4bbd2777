package publisher

import (
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/endpoint"
)

// Status is a snapshot of a publisher.
type Status struct {
	Waiting  int    // messages that wait until the store can take them
	Withheld uint32 // credit that is withheld because memory or disk space is short
	Pressure store.PressureLevel
	// StalledSince and StallReason say since when and why the publisher cannot send freely. Both are zero if the publisher is not
	// stalled.
	StalledSince time.Time
	StallReason  string
}

// Status returns a snapshot of the publisher. link is a snapshot of the publisher's link.
func (p *Publisher) Status(link *endpoint.LinkInfo) (s Status) {
	p.mu.Lock()
	defer p.mu.Unlock()
	s.Withheld = p.withheld
	s.Pressure = p.pressure.Level
	var first time.Time
	var outage *amqp.Error
	for r := range p.routesLocked {
		if n := len(r.blocked); n > 0 {
			s.Waiting += n
			if first.IsZero() || r.since.Before(first) {
				first = r.since
				outage = r.outage.err
			}
		}
	}
	switch {
	case outage != nil:
		s.StalledSince = first
		s.StallReason = fmt.Sprintf("messages are waiting for an outage to end (%v)", outage.Info["reason"])
	case s.Waiting > 0:
		s.StalledSince = first
		s.StallReason = "messages are waiting for admission by the store"
	case p.pressure.Reason == noConsumers:
		s.StalledSince = p.pressureSince
		s.StallReason = "the anycast address has no consumers"
	case p.pressure.Level == store.PressureFull && p.memory.IsFull():
		s.StalledSince = p.pressureSince
		s.StallReason = "memory is full: credit is withheld"
	case p.pressure.Level == store.PressureFull:
		s.StalledSince = p.pressureSince
		s.StallReason = p.pressure.Reason + " is full: nothing more is stored"
	case p.pressure.Level == store.PressureLow:
		s.StalledSince = p.pressureSince
		s.StallReason = p.pressure.Reason + " is low: credit is reduced"
	case link.Credit == 0 && p.pacer.Paced() > 0:
		s.StalledSince = link.NoCreditSince
		s.StallReason = "no credit: its messages wait for the fastest subscriber"
	case link.Credit == 0:
		s.StalledSince = link.NoCreditSince
		s.StallReason = "no credit: its messages wait for their outcomes"
	}
	return s
}
