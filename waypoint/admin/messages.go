package admin

import (
	"context"
	"encoding/json"
	"net/http"
	"time"
)

// PublishRequest is the request of Client.Publish.
type PublishRequest struct {
	Address     string            `json:"address" doc:"The address to publish to. Write topic://NAME if the message may reach no one."`
	Text        string            `json:"body,omitempty" secret:"true" doc:"The body, which is sent as one data section."`
	ContentType string            `json:"contentType,omitempty" doc:"The content-type property."`
	Subject     string            `json:"subject,omitempty" doc:"The subject property."`
	Properties  map[string]string `json:"properties,omitempty" secret:"true" doc:"Application properties."`
}

// Publish sends one durable message as the calling user, and returns once the message is accepted. Publish is meant for tests;
// applications should use AMQP.
func (c *Client) Publish(ctx context.Context, req PublishRequest) (PublishResult, error) {
	return call[PublishResult](ctx, c, http.MethodPost, PathMessages, req)
}

// PublishResult describes an accepted message.
type PublishResult struct {
	MessageID string `json:"messageId" doc:"The message-id that the node has generated."`
}

// PeekRequest is the request of Client.Peek.
type PeekRequest struct {
	SubscriptionRef
	At    uint64 `json:"-" query:"at" doc:"Sequence number to start at. Default: the oldest message."`
	Count uint64 `json:"-" query:"count" minimum:"1" doc:"Maximum number of messages. Default: 10. A page holds at most 100."`

	Selector  string `json:"-" query:"selector" doc:"Return only the messages that match this JMS selector."`
	MessageID string `json:"-" query:"message-id" doc:"Return only the messages with this message-id. Searches like a selector."`
	DroppedBy string `json:"-" query:"dropped-by" doc:"Return only the dead letters of this subscription. It searches as a selector does."`
	Own       bool   `json:"-" query:"own" doc:"Return only the caller's own dead letters. A page can then be empty without being the last."`

	Dropped bool `json:"-" query:"dropped" doc:"Read the recoverable messages instead of the backlog."`
	DropFilter
}

// Peek returns a page of a backlog without consuming the messages. With a selector, one call searches about 16 MiB of the
// backlog. With a selector or with req.Dropped, a page may be empty even though more pages follow. To get the next page, set
// req.At to the result's Next, until Next is 0.
func (c *Client) Peek(ctx context.Context, req PeekRequest) (Messages, error) {
	return call[Messages](ctx, c, http.MethodGet, PathSubscription+"/messages", req)
}

// Messages is a page of a backlog.
type Messages struct {
	Messages []Message `json:"messages" doc:"Oldest first."`
	Next     uint64    `json:"next,omitempty" doc:"The value of at for the next page. Absent on the last page."`
	Searched uint64    `json:"searched,omitempty" doc:"With a selector, the number of messages that were searched for this page."`
}

// Append adds the next page to m.
func (m *Messages) Append(page Messages) {
	m.Messages = append(m.Messages, page.Messages...)
	m.Searched += page.Searched
	m.Next = page.Next
}

// Message is a message in a backlog.
type Message struct {
	Seq      uint64     `json:"seq" doc:"Sequence number."`
	Address  string     `json:"address,omitempty" doc:"Where it was published, if the subscription has a wildcard."`
	Stored   time.Time  `json:"stored" doc:"When it was stored."`
	Expires  *time.Time `json:"expires,omitempty" doc:"When its time to live ends."`
	Size     uint64     `json:"size" doc:"Size of the encoded message."`
	State    string     `json:"state" doc:"Delivery state. The peek operation lists the values."`
	Since    *time.Time `json:"since,omitempty" doc:"When the message was delivered (if in flight) or dropped (if dropped)."`
	Failures uint32     `json:"failures,omitempty" doc:"Number of failed deliveries."`

	Message    json.RawMessage `json:"message" doc:"Its sections by their AMQP names, with up to 4 KiB of a text body."`
	Text       string          `json:"text" doc:"The message as one line of text, with a shorter body."`
	DeadLetter *DeadLetter     `json:"deadLetter,omitempty" doc:"Its origin, if it is a dead letter."`
	DropInfo
}

// DropInfo describes a dropped message, or the redelivered copy of a dropped message.
type DropInfo struct {
	Cause   string     `json:"cause,omitempty" doc:"Why it was dropped."`
	Dropped *time.Time `json:"dropped,omitempty" doc:"When it was dropped, within the run of drops that it belongs to."`
	CopyOf  uint64     `json:"copyOf,omitempty" doc:"Sequence number of the original, if it is a redelivered copy."`
}

// ExportRequest is the request of Client.Export.
type ExportRequest struct {
	SubscriptionRef
	At     uint64 `json:"-" query:"at" doc:"Sequence number to start at. Default: the oldest message."`
	Offset uint64 `json:"-" query:"offset" doc:"Bytes to skip of the message at that sequence number."`
	Count  uint64 `json:"-" query:"count" minimum:"1" doc:"Maximum number of messages. Default: as many as fit into 1 MiB."`

	Dropped bool `json:"-" query:"dropped" doc:"Read the recoverable messages instead of the backlog."`
	DropFilter
}

// Export returns a page of a backlog's messages in their AMQP encoding, without consuming the messages. A large message may span
// several pages. To get the next page, set req.At and req.Offset to the result's Next and NextOffset.
func (c *Client) Export(ctx context.Context, req ExportRequest) (ExportPage, error) {
	return call[ExportPage](ctx, c, http.MethodGet, PathSubscription+"/export", req)
}

// ExportPage is a page of a backlog, with up to 1 MiB of messages.
type ExportPage struct {
	Parts      []MessagePart `json:"parts" doc:"Oldest first. Only the first and the last can be less than a whole message."`
	Next       uint64        `json:"next,omitempty" doc:"The value of at for the next page. Absent on the last page."`
	NextOffset uint64        `json:"nextOffset,omitempty" doc:"The value of offset for the next page."`
}

// MessagePart is all or a part of an encoded message.
type MessagePart struct {
	Seq     uint64     `json:"seq" doc:"Sequence number."`
	Address string     `json:"address,omitempty" doc:"Where it was published, if the subscription has a wildcard."`
	Stored  time.Time  `json:"stored" doc:"When it was stored, or for a redelivered copy, when the original was."`
	Expires *time.Time `json:"expires,omitempty" doc:"When it expires."`
	Size    uint64     `json:"size" doc:"Size of the encoded message."`
	Offset  uint64     `json:"offset,omitempty" doc:"Where in the message this part starts."`
	Data    string     `json:"data" doc:"The bytes of the message's AMQP sections, in base64."`
	DropInfo
}

// SkipRequest is the request of Client.Skip.
type SkipRequest struct {
	SubscriptionRef
	Seq    uint64 `json:"-" path:"seq" minimum:"1" doc:"The message's sequence number."`
	Erase  bool   `json:"-" query:"erase" doc:"Make the message unrecoverable, without dead-lettering. Its bytes can stay on disk."`
	DryRun bool   `json:"-" query:"dry-run" doc:"Report what would be dropped, and drop nothing."`
}

// Skip drops one message from a backlog, with the cause "operator".
func (c *Client) Skip(ctx context.Context, req SkipRequest) (DropResult, error) {
	return call[DropResult](ctx, c, http.MethodDelete, PathSubscription+"/messages/{seq}", req)
}

// PurgeRequest is the request of Client.Purge.
type PurgeRequest struct {
	SubscriptionRef
	Through uint64 `json:"-" query:"through" minimum:"1" doc:"The last sequence number to drop. Default: the subscription's lastSeq."`
	Keep    bool   `json:"-" query:"keep" doc:"Leave the messages recoverable. By default they and all recoverable messages are erased."`
	DryRun  bool   `json:"-" query:"dry-run" doc:"Report what would be dropped, and drop nothing."`
}

// Purge drops a backlog up to a sequence number, including messages in flight, with the cause "operator".
func (c *Client) Purge(ctx context.Context, req PurgeRequest) (DropResult, error) {
	return call[DropResult](ctx, c, http.MethodDelete, PathSubscription+"/messages", req)
}

// DropResult is the result of Client.Skip and Client.Purge.
type DropResult struct {
	Name     string `json:"name" doc:"Subscription name."`
	Messages uint64 `json:"messages" doc:"Number of messages that this request dropped, or would drop."`
	Erased   uint64 `json:"erased,omitempty" doc:"Number of recoverable messages that were erased, or would be."`
	NotFound bool   `json:"notFound,omitempty" doc:"The message to skip is not in the backlog."`
	DryRun   bool   `json:"dryRun,omitempty" doc:"Nothing was dropped."`
	Bytes    uint64 `json:"bytes,omitempty" doc:"In a dry run, the size of the messages."`
	InFlight uint64 `json:"inFlight,omitempty" doc:"In a dry run, how many of the messages are in flight."`

	DeadLetterAddress string `json:"deadLetterAddress,omitempty" doc:"Where the skipped message was moved, or would be."`
	Unrecoverable     Amount `json:"unrecoverable,omitzero" doc:"With keep, an estimate of the drops, including earlier ones, that cannot be kept."`
}

// DeadLetterQueues lists the dead-letter addresses that the policy names.
func (c *Client) DeadLetterQueues(ctx context.Context) ([]DeadLetterQueue, error) {
	return call[[]DeadLetterQueue](ctx, c, http.MethodGet, PathDeadLetters, nil)
}

// DeadLetterQueue is a dead-letter address with its queue.
type DeadLetterQueue struct {
	Address      string        `json:"address" doc:"The dead-letter address."`
	Subscription *Subscription `json:"subscription,omitempty" doc:"Its queue. Absent until the first dead letter arrives."`
}

// DeadLetter records which subscription dead-lettered a message, and why.
type DeadLetter struct {
	Reason       string    `json:"reason" doc:"rejected, max-deliveries or expired."`
	Error        string    `json:"error,omitempty" doc:"The error from the subscriber's rejection or last failed delivery."`
	Address      string    `json:"address" doc:"The original address."`
	Subscription string    `json:"subscription" doc:"The original subscription."`
	Owner        string    `json:"owner" doc:"Owner of that subscription."`
	Shard        uint32    `json:"shard" doc:"Shard of that subscription."`
	Seq          uint64    `json:"seq" doc:"The message's sequence number in that subscription."`
	Deliveries   uint32    `json:"deliveries" doc:"Number of failed deliveries."`
	Time         time.Time `json:"time" doc:"When it was dead-lettered."`
}

// RequeueRequest is the request of Client.Requeue. SubscriptionRef names the dead-letter queue.
type RequeueRequest struct {
	SubscriptionRef
	At           uint64 `json:"at,omitempty" doc:"The first sequence number. Default: the oldest message."`
	Through      uint64 `json:"through,omitempty" doc:"The last sequence number. Default: no bound."`
	Count        int    `json:"count,omitempty" doc:"Maximum number of messages. Default: 100. Beyond 100, a batch ends at about 1 MiB."`
	Subscription string `json:"subscription,omitempty" doc:"Requeue only the dead letters of this subscription."`
	Selector     string `json:"selector,omitempty" doc:"Requeue only the dead letters that match this JMS selector."`
	MessageID    string `json:"messageId,omitempty" doc:"Requeue only the dead letters with this message-id."`
	To           string `json:"to,omitempty" doc:"Publish the messages to this address instead."`
	DryRun       bool   `json:"-" query:"dry-run" doc:"Check the request, but not each message, and move nothing."`
}

// MaxRequeueCount is the RequeueRequest.Count that makes each batch as large as the cluster allows.
const MaxRequeueCount = 10_000

// Requeue moves a batch of dead letters back to their original subscriptions, or to the address req.To. To move the next batch,
// set req.At to the result's Next.
func (c *Client) Requeue(ctx context.Context, req RequeueRequest) (RequeueResult, error) {
	return call[RequeueResult](ctx, c, http.MethodPost, PathSubscription+"/requeue", req)
}

// RequeueResult is the result of Client.Requeue.
type RequeueResult struct {
	Requeued uint64           `json:"requeued" doc:"Number of messages moved."`
	Busy     uint64           `json:"busy,omitempty" doc:"Messages skipped because a consumer is receiving them."`
	Failed   []RequeueFailure `json:"failed,omitempty" doc:"Messages that could not be moved."`
	Next     uint64           `json:"next,omitempty" doc:"The value of at for the next batch. Absent after the last."`
	Own      bool             `json:"own,omitempty" doc:"Only the caller's own dead letters are selected. A dry run then lists those it may not move."`
}

// RequeueFailure describes a dead letter that could not be requeued, and so stays in the dead-letter queue.
type RequeueFailure struct {
	Seq   uint64 `json:"seq" doc:"Its sequence number in the dead-letter queue."`
	Error string `json:"error" doc:"Why it could not be moved."`
}
