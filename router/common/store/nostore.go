package store

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

// NoStore is the Store of a router without storage. Every publish is Direct, every address has the default policy, and queues and
// durable subscriptions are refused.
type NoStore struct{}

var errNoQueues = amqp.Errorf(amqp.ErrCondNotImplemented, "queues need a waypoint, and this router has none")

func (NoStore) Admit(string) Admission                    { return Admission{} }
func (NoStore) AdmitQueue(QueueRequest) Admission         { return Admission{Kind: Reject, Err: errNoQueues} }
func (NoStore) OnAdmissionChange(func())                  {}
func (NoStore) CountPartitioned(string) bool              { return true }
func (NoStore) WatchPattern(string, []string) func() bool { return func() bool { return false } }
func (NoStore) Publish(p Publish)                         { p.Receipt.Done(Result{Kind: Unmatched}) }
func (NoStore) OnQueue(func(string))                      {}
func (NoStore) Pressure(string) Pressure                  { return Pressure{} }
func (NoStore) OnPressure(func())                         {}
func (NoStore) Unrouted(string) Unrouted                  { return UnroutedAccept }
func (NoStore) OnTopicLeft(func(string))                  {}
func (NoStore) EndToEnd(string) bool                      { return false }
func (NoStore) RejectsInOutage(string) bool               { return false }
func (NoStore) KeepsBacklogs() bool                       { return false }
func (NoStore) Distribution(string) Distribution          { return Multicast }
func (NoStore) Brokered(string) BrokerMode                { return "" }
func (NoStore) Deduplication(string) Deduplication        { return Deduplication{} }
func (NoStore) Priority(string) (uint8, bool)             { return 0, false }
func (NoStore) CapsFor(string) model.UserCaps             { return model.UserCaps{} }
func (NoStore) Policies() []byte                          { return nil }
func (NoStore) PolicyOrigin() PolicyOrigin                { return PolicyReceived }
func (NoStore) OnPolicy(func())                           {}
func (NoStore) PartitionedFor() time.Duration             { return 0 }

func (NoStore) ResolveQueue(r QueueRequest, done func(bool, *amqp.Error)) bool {
	if r.AutoCreate {
		go done(false, errNoQueues)
	}
	return r.AutoCreate
}

func (NoStore) Commit(_ Transaction, done func(Result)) { done(Result{Kind: Committed}) }

func (NoStore) Subscribe(_ SubscribeRequest, c Consumer) Subscription {
	go c.Refused(amqp.Errorf(amqp.ErrCondNotImplemented, "durable subscriptions need a waypoint, and this router has none"))
	return NoSubscription{}
}

// NoSubscription is a Subscription that does nothing, for a link that is being refused.
type NoSubscription struct{}

func (NoSubscription) Credit(uint64, uint32, bool)                 {}
func (NoSubscription) Outcome(Handle, amqp.DeliveryState)          {}
func (NoSubscription) OmitGap(Handle)                              {}
func (NoSubscription) Unseen(Handle)                               {}
func (NoSubscription) Extend(Handle)                               {}
func (NoSubscription) LateOutcome(Handle, amqp.DeliveryState)      {}
func (NoSubscription) Oversized(Handle, uint64, uint64)            {}
func (NoSubscription) Detach(_ DetachInfo, done func(*amqp.Error)) { done(nil) }
func (NoSubscription) ParentEnded(EndEvent)                        {}
