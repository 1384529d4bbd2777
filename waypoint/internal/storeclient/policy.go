package storeclient

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
)

// policyView returns the newest policy that this router has received.
func (c *Client) policyView() store.PolicyView {
	return store.PolicyView{Policy: c.lease.table.Load().policy}
}

// Policies implements store.Store. The format is that of model.DecodePolicy.
func (c *Client) Policies() []byte { return c.policyView().Encode() }

// PolicyOrigin implements store.Store.
func (c *Client) PolicyOrigin() store.PolicyOrigin {
	switch c.lease.table.Load().origin {
	case fromDisk:
		return store.PolicyPersisted
	case fromConfig:
		return store.PolicyConfigured
	}
	return store.PolicyReceived
}

// Unrouted implements store.Store.
func (c *Client) Unrouted(address string) store.Unrouted { return c.policyView().Unrouted(address) }

// OnTopicLeft implements store.Store.
func (c *Client) OnTopicLeft(f func(address string)) { c.onTopic.Store(&f) }

func (c *Client) notifyTopics(addresses []string) {
	if f := c.onTopic.Load(); f != nil {
		for _, address := range addresses {
			(*f)(address)
		}
	}
}

// EndToEnd implements store.Store.
func (c *Client) EndToEnd(address string) bool { return c.policyView().EndToEnd(address) }

// RejectsInOutage implements store.Store.
func (c *Client) RejectsInOutage(address string) bool { return c.policyView().RejectsInOutage(address) }

// KeepsBacklogs implements store.Store.
func (c *Client) KeepsBacklogs() bool { return c.policyView().KeepsBacklogs() }

// CapsFor implements store.Store.
func (c *Client) CapsFor(user string) model.UserCaps { return c.policyView().CapsFor(user) }

// Priority implements store.Store.
func (c *Client) Priority(address string) (uint8, bool) {
	return c.policyView().For(address).Priority.Number()
}

// Distribution implements store.Store.
func (c *Client) Distribution(address string) store.Distribution {
	p := c.policyView()
	if p.For(address).AllowsQueue() && c.isQueue(address) {
		return store.Queue
	}
	return p.Distribution(address)
}

// Brokered implements store.Store.
func (c *Client) Brokered(address string) store.BrokerMode { return c.policyView().Brokered(address) }

// EachBrokerRule calls visit with each broker rule that this router has received, and the shard of the rule's address.
func (c *Client) EachBrokerRule(visit func(rule *model.BrokerRule, shard uint32)) {
	t := c.lease.table.Load()
	for i := range t.policy.BrokerRules {
		rule := &t.policy.BrokerRules[i]
		visit(rule, t.shardOf(rule.Address).id)
	}
}

// ReverseBacklogs returns the backlogs of the broker rules that move messages in the opposite direction to the named rule,
// according to the policy that this router has received.
func (c *Client) ReverseBacklogs(rule string) []string { return c.policyView().ReverseBacklogs(rule) }

// Deduplication implements store.Store. The window is capped at Config.MaxDedupMessages, the most that a shard can remember.
func (c *Client) Deduplication(address string) store.Deduplication {
	d := c.policyView().Deduplication(address)
	d.Window.Messages = min(d.Window.Messages, c.cfg.MaxDedupMessages)
	return d
}

// DeadLetterAddress returns the dead-letter address for the messages of address, according to the policy that this router has
// received. See model.Policy.DeadLetterAddressFor.
func (c *Client) DeadLetterAddress(address string, expired bool) string {
	return c.policyView().DeadLetterAddressFor(address, expired)
}

// OnPolicy implements store.Store.
func (c *Client) OnPolicy(f func()) { c.onPolicy.Store(&f) }
