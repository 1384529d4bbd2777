package admin

import (
	"context"
	"net/http"
	"time"
)

// URL paths of the operations on addresses. The address is a query parameter, because an address may contain slashes.
const (
	PathAddresses = "/v1/addresses"
	PathAddress   = "/v1/address"
)

// ListAddressesRequest is the request of Client.Addresses.
type ListAddressesRequest struct {
	Text     string `json:"-" query:"q" doc:"Words that must each occur in the address. Case is ignored."`
	Unrouted bool   `json:"-" query:"unrouted" doc:"List only the addresses with messages that had no receiver."`
	Offset   uint64 `json:"-" query:"offset" doc:"Number of matches to skip."`
	Limit    uint64 `json:"-" query:"limit" minimum:"1" maximum:"500" doc:"Page size. Default: 50."`
}

// Addresses returns a page of the addresses and patterns that have a link, a subscription, a queue or unrouted messages. A
// message is unrouted if it had no receiver. Addresses that have unrouted messages and still have no receiver come first. The
// call works without a quorum, but the result may then be incomplete; see [Omissions].
func (c *Client) Addresses(ctx context.Context, req ListAddressesRequest) (AddressList, error) {
	return call[AddressList](ctx, c, http.MethodGet, PathAddresses, req)
}

// Omissions says what is missing from a response that combines the data of all nodes and of the cluster.
type Omissions struct {
	Unreachable  []Unreachable `json:"unreachable,omitempty" doc:"Nodes whose clients are missing."`
	ClusterError string        `json:"clusterError,omitempty" doc:"Why the durable subscriptions and queues are missing."`
	Truncated    bool          `json:"truncated,omitempty" doc:"There were too many entries, and some are missing."`
}

// Complete reports whether nothing is missing.
func (o Omissions) Complete() bool {
	return len(o.Unreachable) == 0 && o.ClusterError == "" && !o.Truncated
}

// AddressList is a page of addresses.
type AddressList struct {
	Matches int              `json:"matches" doc:"Number of matches on all pages."`
	Rows    []AddressSummary `json:"rows" doc:"The matches on this page."`
	Omissions
}

// AddressSummary counts the publishers, subscribers and unrouted messages of an address across all nodes.
type AddressSummary struct {
	Address       string    `json:"address" doc:"An address or a pattern. _temp/NODE stands for all temporary addresses of a node."`
	Queue         bool      `json:"queue,omitempty" doc:"The address has a queue."`
	Publishers    int       `json:"publishers" doc:"Publishing links, including anonymous ones that have recently used the address."`
	Subscribers   int       `json:"subscribers" doc:"Receiving links, including those with a matching pattern."`
	Subscriptions int       `json:"subscriptions" doc:"Its queue and durable subscriptions, including those with a matching pattern."`
	Unrouted      uint64    `json:"unrouted" doc:"Messages that had no receiver, as far as the nodes remember."`
	LastUnrouted  time.Time `json:"lastUnrouted,omitzero" doc:"When the last unrouted message was published."`
}

// ReachesNoOne reports whether messages to the address had no receiver, and the address still has no receiver.
func (a AddressSummary) ReachesNoOne() bool {
	return a.Unrouted > 0 && a.Subscribers == 0 && a.Subscriptions == 0
}

// AddressRef is the request of Client.Address.
type AddressRef struct {
	Address string `json:"-" query:"address" required:"true" doc:"An address or a pattern."`
}

// Address returns the publishers, subscribers and backlogs of an address. An unused address is not an error, because addresses do
// not have to be created. The call works without a quorum, but the result may then be incomplete; see [Omissions].
func (c *Client) Address(ctx context.Context, ref AddressRef) (Address, error) {
	return call[Address](ctx, c, http.MethodGet, PathAddress, ref)
}

// MaxAddressRows is the maximum length of each list in an [Address]. The counts in its AddressSummary are not limited.
const MaxAddressRows = 100

// Address lists the publishers, subscribers and backlogs of an address across all nodes.
type Address struct {
	AddressSummary
	PublisherLinks  []Link                `json:"publisherLinks,omitempty" doc:"An anonymous link's counters cover all its addresses."`
	SubscriberLinks []Link                `json:"subscriberLinks,omitempty" doc:"A pattern's counters cover all its addresses."`
	Backlogs        []SubscriptionSummary `json:"backlogs,omitempty" doc:"The queue and the durable subscriptions."`
	UnroutedFrom    []UnroutedSource      `json:"unroutedFrom,omitempty" doc:"Who published the messages that had no receiver."`
	Refusals        []Refusal             `json:"refusals,omitempty" doc:"Who published messages that were refused, most recent first."`
	Omissions
}

// Refusal counts the messages from one user to one address that one node has refused. The node keeps the count until a day after
// the last refusal.
type Refusal struct {
	UnroutedSource
	Address string `json:"address" doc:"Where the messages were sent."`
	Error   string `json:"error" doc:"Why the last message was refused, up to 300 bytes."`
}

// UnroutedSource counts the messages without a receiver that one user published at one node. When embedded in a [Refusal],
// UnroutedSource counts refused messages.
type UnroutedSource struct {
	Node        string    `json:"node" doc:"The node that the publishers were connected to."`
	User        string    `json:"user" doc:"The publishers' user."`
	ContainerID string    `json:"containerId" doc:"The AMQP container ID of the last publisher, up to 96 bytes."`
	Messages    uint64    `json:"messages" doc:"Number of messages."`
	First       time.Time `json:"first" doc:"When the first message was published."`
	Last        time.Time `json:"last" doc:"When the last message was published."`
}
