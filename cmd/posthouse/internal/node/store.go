package node

import (
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/client"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// store makes an agent the router's Store. All it does is to say the same with the other package's types.
type store struct{ agent *client.Agent }

var _ router.Store = store{}

func (s store) Admit(address string) router.Admission { return admission(s.agent.Admit(address)) }

func (s store) Pass(address string) bool { return s.agent.Pass(address) }

func (s store) AdmitQueue(address string) router.Admission {
	return admission(s.agent.AdmitQueue(address))
}

func (s store) ResolveQueue(address string, create bool, done func(bool, *amqp.Error)) bool {
	if create {
		s.agent.CreateQueue(address, func(err *amqp.Error) { done(err == nil, err) })
	}
	return create
}

func (s store) OnQueue(f func(string)) { s.agent.OnQueue(f) }

func admission(a client.Admission) router.Admission {
	out := router.Admission{Kind: admissionKinds[a.Verdict], Err: a.Err, Timeout: a.Timeout, Partitioned: a.Partitioned}
	out.Queue = a.Queue
	if len(a.Selected) > 0 {
		out.Refuses = a.Selected.Refuses
	}
	return out
}

var admissionKinds = [...]router.AdmissionKind{
	client.Direct: router.Direct, client.Captured: router.Captured, client.Withhold: router.Withhold, client.Refuse: router.Refuse,
}

func (s store) OnPressure(f func()) { s.agent.OnPressure(f) }

func (s store) Pressure(address string) router.Pressure {
	p := s.agent.Pressure(address)
	if p.Level == rpc.LevelOK {
		return router.Pressure{}
	}
	return router.Pressure{Level: min(router.PressureLevel(p.Level), router.PressureFull), Reason: p.Reason.String()}
}

func (s store) Unrouted(address string) router.Unrouted {
	p := s.agent.Policy(address)
	return unrouted(&p)
}

func unrouted(p *rpc.AddressPolicy) router.Unrouted {
	if p.Unrouted == rpc.UnroutedRelease {
		return router.UnroutedRelease
	}
	return router.UnroutedAccept
}

func (s store) EndToEnd(address string) bool {
	return s.agent.Policy(address).Settlement == rpc.SettlementEndToEnd
}

func (s store) Distribution(address string) router.Distribution {
	p := s.agent.Policy(address)
	if p.AllowsQueue() && s.agent.IsQueue(address) {
		return router.Shared
	}
	return distribution(&p)
}

func distribution(p *rpc.AddressPolicy) router.Distribution {
	if p.Kept {
		return router.Shared
	}
	switch p.Distribution {
	case rpc.Closest:
		return router.Closest
	case rpc.Balanced:
		return router.Balanced
	}
	return router.Multicast
}

func (s store) Priority(address string) (uint8, bool) {
	p := s.agent.Policy(address)
	return p.Priority.Number()
}

func (s store) Deduplication(address string) router.Deduplication {
	all, w := s.agent.Deduplication(address)
	return router.Deduplication{All: all, Window: router.KeyWindow(w)}
}

func (s store) OnPolicy(f func()) { s.agent.OnPolicy(f) }

func (s store) Policies() []byte { return s.agent.Policies() }

func (s store) Unconfirmed() time.Duration { return s.agent.Unconfirmed() }

func (s store) OnChange(f func()) { s.agent.OnChange(f) }

func (s store) Publish(p router.Publish) {
	out := client.Publish{Address: p.Address, Payload: p.Payload, Rest: p.Rest, Settled: p.Settled, Receipt: receipt{p.Receipt}}
	out.Queue = p.Type == router.QueueType
	if k := p.Key; k != nil {
		out.Key = &rpc.Key{Producer: k.Producer, ID: k.ID, Window: rpc.KeyWindow(k.Window)}
	}
	s.agent.Publish(out)
}

type receipt struct{ router.Receipt }

func (r receipt) Answered(a client.Answer) {
	r.Receipt.Answered(router.Answer{Kind: answerKinds[a.Kind], Err: a.Err})
}

var answerKinds = [...]router.AnswerKind{
	client.KeptAnswer: router.Kept, client.NoViewAnswer: router.NoView, client.RefusedAnswer: router.Refused, client.UnknownAnswer: router.Unknown,
}

func (s store) Subscribe(r router.SubscribeRequest, c router.Consumer) router.Subscription {
	request := client.SubscribeRequest{Owner: r.Owner, ContainerID: r.ContainerID, LinkName: r.LinkName, Lookup: r.Lookup, Kept: r.Shared, Properties: r.Properties}
	for _, c := range r.Claims {
		request.Claims = append(request.Claims, client.Claim{Handle: client.Handle(c.Handle), State: c.State})
	}
	if r.Source != nil {
		request.Source, request.Address = *r.Source, r.Source.Address
	}
	return subscription{s.agent.Subscribe(request, consumer{c})}
}

type subscription struct{ *client.Subscription }

func (s subscription) Credit(seen uint64, n uint32, drain bool) { s.CreditAt(seen, n, drain) }

func (s subscription) Outcome(h router.Handle, state amqp.DeliveryState) {
	s.Subscription.Outcome(client.Handle(h), state)
}

func (s subscription) Oversized(h router.Handle, size, limit uint64) {
	s.Subscription.Oversized(client.Handle(h), size, limit)
}

func (s subscription) Detach(e router.Ending, done func(*amqp.Error)) {
	s.Subscription.Detach(client.Ending{Closed: e.Closed, Mistaken: e.Mistaken, Event: client.Event(e.Event)}, done)
}

func (s subscription) Later(e router.Event) { s.Subscription.Later(client.Event(e)) }

// consumer makes a router's link what the agent calls.
type consumer struct{ router.Consumer }

func (c consumer) Attached(i client.SubscriptionInfo) {
	info := router.SubscriptionInfo{Name: i.Name, Source: i.Source, Properties: i.Properties}
	for _, h := range i.Undecided {
		info.Undecided = append(info.Undecided, router.Handle(h))
	}
	c.Consumer.Attached(info)
}

func (c consumer) Deliver(d client.Stored) {
	out := router.Stored{Handle: router.Handle(d.Handle), Address: d.Address, Payload: d.Payload, Lent: d, Redelivered: !d.FirstAcquirer, Since: d.Since, Notes: d.Notes}
	out.DeliveryCount = d.DeliveryCount
	if d.Rest != nil {
		out.Rest, out.RestSize = d.Rest, d.RestSize
	}
	if d.Gap != nil {
		out.Gap = &router.Gap{Address: d.Gap.Address, Shard: d.Gap.Shard, Messages: d.Gap.Messages, Causes: d.Gap.Causes, Unknown: d.Gap.Unknown}
		for _, r := range d.Gap.Ranges {
			out.Gap.Ranges = append(out.Gap.Ranges, router.GapRange(r))
		}
	}
	c.Consumer.Deliver(out)
}

func (c consumer) Settled(handles []client.Handle) { c.Consumer.Settled(routerHandles(handles)) }
func (c consumer) Overdue(handles []client.Handle) { c.Consumer.Overdue(routerHandles(handles)) }

func routerHandles(handles []client.Handle) []router.Handle {
	out := make([]router.Handle, len(handles))
	for i, h := range handles {
		out[i] = router.Handle(h)
	}
	return out
}

func (c consumer) State(s client.SubscriptionState) {
	c.Consumer.State(router.SubscriptionState{Backlog: s.Messages, Properties: s.FlowProperties()})
}
