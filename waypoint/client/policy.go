package client

import "github.com/posthouse/posthouse/router/store"

// policyView returns the newest policy that this router has received.
func (a *Client) policyView() store.PolicyView {
	return store.PolicyView{Policy: a.lease.table.Load().policy}
}

// Policies implements store.Store. The format is that of model.DecodePolicy.
func (a *Client) Policies() []byte { return a.policyView().Encode() }

// Unrouted implements store.Store.
func (a *Client) Unrouted(address string) store.Unrouted { return a.policyView().Unrouted(address) }

// EndToEnd implements store.Store.
func (a *Client) EndToEnd(address string) bool { return a.policyView().EndToEnd(address) }

// Priority implements store.Store.
func (a *Client) Priority(address string) (uint8, bool) {
	return a.policyView().For(address).Priority.Number()
}

// Distribution implements store.Store.
func (a *Client) Distribution(address string) store.Distribution {
	p := a.policyView()
	if p.For(address).AllowsQueue() && a.isQueue(address) {
		return store.Queue
	}
	return p.Distribution(address)
}

// Deduplication implements store.Store. The window is at most what a shard can remember.
func (a *Client) Deduplication(address string) store.Deduplication {
	d := a.policyView().Deduplication(address)
	d.Window.Messages = min(d.Window.Messages, a.cfg.MaxDedupMessages)
	return d
}

// DeadLetterAddress is model.Policy.DeadLetterAddressFor for the policy that this router has received.
func (a *Client) DeadLetterAddress(address string, expired bool) string {
	return a.policyView().DeadLetterAddressFor(address, expired)
}

// OnPolicy implements store.Store.
func (a *Client) OnPolicy(f func()) { a.onPolicy.Store(&f) }

func (a *Client) policyChanged() {
	if f := a.onPolicy.Load(); f != nil {
		(*f)()
	}
}
