package node

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
	"github.com/posthouse/posthouse/waypoint/client"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// store makes an agent the router's Store. All it does is to say the same with the other package's types.
type storeAdapter struct{ agent *client.Agent }

var _ store.Store = storeAdapter{}

func (s storeAdapter) Admit(address string) store.Admission { return admission(s.agent.Admit(address)) }

func (s storeAdapter) CountPartitioned(address string) bool { return s.agent.Pass(address) }

func (s storeAdapter) AdmitQueue(address string) store.Admission {
	return admission(s.agent.AdmitQueue(address))
}

func (s storeAdapter) ResolveQueue(address string, create bool, done func(bool, *amqp.Error)) bool {
	if create {
		s.agent.CreateQueue(address, func(err *amqp.Error) { done(err == nil, err) })
	}
	return create
}

func (s storeAdapter) OnQueue(f func(string)) { s.agent.OnQueue(f) }

func admission(a client.Admission) store.Admission {
	out := store.Admission{Kind: admissionKinds[a.Verdict], Err: a.Err, Timeout: a.Timeout, Partitioned: a.Partitioned}
	out.Queue = a.Queue
	if len(a.Selected) > 0 {
		out.Check = a.Selected.Refuses
	}
	return out
}

var admissionKinds = [...]store.AdmissionKind{
	client.Direct: store.Direct, client.Captured: store.Durable, client.Withhold: store.Wait, client.Refuse: store.Reject,
}

func (s storeAdapter) OnPressure(f func()) { s.agent.OnPressure(f) }

func (s storeAdapter) Pressure(address string) store.Pressure {
	p := s.agent.Pressure(address)
	if p.Level == rpc.LevelOK {
		return store.Pressure{}
	}
	return store.Pressure{Level: min(store.PressureLevel(p.Level), store.PressureFull), Reason: p.Reason.String()}
}

func (s storeAdapter) Unrouted(address string) store.Unrouted {
	p := s.agent.Policy(address)
	return unrouted(&p)
}

func unrouted(p *model.Rule) store.Unrouted {
	if p.Unrouted == model.UnroutedRelease {
		return store.UnroutedRelease
	}
	return store.UnroutedAccept
}

func (s storeAdapter) EndToEnd(address string) bool {
	return s.agent.Policy(address).Settlement == model.SettlementEndToEnd
}

func (s storeAdapter) Distribution(address string) store.Distribution {
	p := s.agent.Policy(address)
	if p.AllowsQueue() && s.agent.IsQueue(address) {
		return store.Queue
	}
	return distribution(&p)
}

func distribution(p *model.Rule) store.Distribution {
	if p.IsQueue() {
		return store.Queue
	}
	switch p.Distribution {
	case model.Closest:
		return store.Closest
	case model.Balanced:
		return store.Balanced
	}
	return store.Multicast
}

func (s storeAdapter) Priority(address string) (uint8, bool) {
	p := s.agent.Policy(address)
	return p.Priority.Number()
}

func (s storeAdapter) Deduplication(address string) store.Deduplication {
	all, w := s.agent.Deduplication(address)
	return store.Deduplication{All: all, Window: store.KeyWindow(w)}
}

func (s storeAdapter) OnPolicy(f func()) { s.agent.OnPolicy(f) }

func (s storeAdapter) Policies() []byte { return s.agent.Policies() }

func (s storeAdapter) PartitionedFor() time.Duration { return s.agent.Unconfirmed() }

func (s storeAdapter) OnAdmissionChange(f func()) { s.agent.OnChange(f) }

func (s storeAdapter) Publish(p store.Publish) {
	out := client.Publish{Address: p.Address, Payload: p.Payload, Rest: p.Tail, Settled: p.Settled, Receipt: receipt{p.Receipt}}
	out.Queue = p.Type == store.QueueType
	if k := p.Key; k != nil {
		out.Key = &model.DedupKey{Producer: k.Producer, ID: k.ID, Window: model.DedupWindow(k.Window)}
	}
	s.agent.Publish(out)
}

type receipt struct{ store.Receipt }

func (r receipt) Answered(a client.Answer) {
	r.Receipt.Done(store.Result{Kind: answerKinds[a.Kind], Err: a.Err})
}

var answerKinds = [...]store.ResultKind{
	client.KeptAnswer: store.Committed, client.NoViewAnswer: store.Unmatched, client.RefusedAnswer: store.Rejected, client.UnknownAnswer: store.Unknown,
}

func (s storeAdapter) Subscribe(r store.SubscribeRequest, c store.Consumer) store.Subscription {
	request := client.SubscribeRequest{Owner: r.Owner, ContainerID: r.ContainerID, LinkName: r.LinkName, Lookup: r.Lookup, Kept: r.Queue, Properties: r.Properties}
	for _, c := range r.Unsettled {
		request.Claims = append(request.Claims, client.Claim{Handle: client.Handle(c.Handle), State: c.State})
	}
	if r.Source != nil {
		request.Source, request.Address = *r.Source, r.Source.Address
	}
	return subscription{s.agent.Subscribe(request, consumer{c})}
}

type subscription struct{ *client.Subscription }

func (s subscription) Credit(seen uint64, n uint32, drain bool) { s.CreditAt(seen, n, drain) }

func (s subscription) Outcome(h store.Handle, state amqp.DeliveryState) {
	s.Subscription.Outcome(client.Handle(h), state)
}

func (s subscription) Oversized(h store.Handle, size, limit uint64) {
	s.Subscription.Oversized(client.Handle(h), size, limit)
}

func (s subscription) Detach(e store.DetachInfo, done func(*amqp.Error)) {
	s.Subscription.Detach(client.Ending{Closed: e.Closed, Mistaken: e.Abnormal, Event: client.Event(e.Event)}, done)
}

func (s subscription) ParentEnded(e store.EndEvent) { s.Subscription.Later(client.Event(e)) }

// consumer makes a router's link what the agent calls.
type consumer struct{ store.Consumer }

func (c consumer) Attached(i client.SubscriptionInfo) {
	info := store.SubscriptionInfo{Name: i.Name, Source: i.Source, Properties: i.Properties}
	for _, h := range i.Undecided {
		info.Undecided = append(info.Undecided, store.Handle(h))
	}
	c.Consumer.Attached(info)
}

func (c consumer) Deliver(d client.Stored) {
	out := store.Delivery{Handle: store.Handle(d.Handle), Address: d.Address, Payload: d.Payload, Buffer: d, Redelivered: !d.FirstAcquirer, StoredAt: d.Since, Annotations: d.Notes}
	out.DeliveryCount = d.DeliveryCount
	if d.Rest != nil {
		out.Tail, out.TailSize = d.Rest, d.RestSize
	}
	if d.Gap != nil {
		out.Gap = &store.Gap{Address: d.Gap.Address, Shard: d.Gap.Shard, Messages: d.Gap.Messages, Causes: d.Gap.Causes, Unknown: d.Gap.Unknown}
		for _, r := range d.Gap.Ranges {
			out.Gap.Ranges = append(out.Gap.Ranges, store.GapRange(r))
		}
	}
	c.Consumer.Deliver(out)
}

func (c consumer) Settled(handles []client.Handle) { c.Consumer.Settled(routerHandles(handles)) }
func (c consumer) Overdue(handles []client.Handle) { c.Consumer.Overdue(routerHandles(handles)) }

func routerHandles(handles []client.Handle) []store.Handle {
	out := make([]store.Handle, len(handles))
	for i, h := range handles {
		out[i] = store.Handle(h)
	}
	return out
}

func (c consumer) State(s client.SubscriptionState) {
	c.Consumer.State(store.SubscriptionState{Backlog: s.Messages, Properties: s.FlowProperties()})
}
