package management

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// maxRunning is the number of requests that a router executes at the same time. Each of them holds one slot of Service.slots. A
// single user may hold a quarter of the slots.
const maxRunning = 32

// Config holds the parts of the router that a Service uses.
type Config struct {
	Node        string
	VirtualHost string
	Queues      store.QueueAdmin // nil if the router cannot manage queues
	// CheckNewQueue returns an error if the address is a topic with non-durable subscribers.
	CheckNewQueue func(address string) *amqp.Error
	Timeout       time.Duration // how long a request waits for a quorum
	Guard         *auth.Guard
	Logger        *slog.Logger
}

// Service executes the requests that a router's clients send to /management. These are RabbitMQ's HTTP-style requests to manage
// queues, exchanges and bindings; see doc.go. Service is safe for concurrent use.
type Service struct {
	cfg Config
	// The list of requests that wait for a slot needs no limit, because each request is charged to its user's memory.
	slots     account.Slots
	lastClaim atomic.Uint64
}

// NewService returns a Service. The Service need not be closed, because a request ends when its link ends.
func NewService(cfg Config) *Service {
	return &Service{cfg: cfg, slots: account.Slots{Count: maxRunning, PerName: maxRunning / 4}}
}

// statuses maps the error conditions that are definite refusals to HTTP statuses. Any other condition gets the status 503, or
// closes the connection if the request has timed out.
var statuses = map[amqp.Symbol]string{
	amqp.ErrCondInvalidField:          "400",
	amqp.ErrCondNotAllowed:            "400",
	amqp.ErrCondUnauthorizedAccess:    "403",
	amqp.ErrCondResourceLimitExceeded: "403", // as at RabbitMQ
	amqp.ErrCondNotFound:              "404",
	amqp.ErrCondResourceDeleted:       "404",
	amqp.ErrCondPreconditionFailed:    "409",
	amqp.ErrCondResourceLocked:        "409",
	amqp.ErrCondNotImplemented:        "400",
}

// caller is the connection that makes a request.
type caller struct {
	actor  auth.Actor
	claims *claims // the exclusive queues that the connection owns
	// knowsAllStatuses is false if the client may be RabbitMQ's JavaScript client, which treats every status other than 400, 404
	// and 409 as success.
	knowsAllStatuses bool
}

// serve returns the encoded reply to an encoded request, or nil if ctx ends while the request waits for a slot. If an outage
// lasts longer than Config.Timeout, serve instead returns the error with which to close the connection.
func (s *Service) serve(ctx context.Context, from caller, encoded []byte) ([]byte, *amqp.Error) {
	// The timeout includes the wait for a slot. Otherwise, in an outage, a request would wait for all earlier requests to time
	// out.
	limited, cancel := context.WithTimeout(ctx, s.cfg.Timeout)
	defer cancel()
	release, err := s.slots.Acquire(ctx, from.actor.User)
	if err != nil {
		return nil, nil
	}
	defer release()

	m, err := amqp.DecodeMessage(encoded)
	if err != nil {
		return encodeReply(nil, "400", fmt.Sprintf("the request is not a valid message: %v", err)), nil
	}
	p := cmp.Or(m.Properties, &amqp.Properties{})
	r := &request{cfg: &s.cfg, caller: from, method: p.Subject, path: p.To, body: m.Value, status: "200"}
	body, refusal := r.execute(limited)
	if refusal == nil && body == nil {
		return encodeReply(p.MessageID, "204", nil), nil
	}
	if refusal == nil {
		return encodeReply(p.MessageID, r.status, body), nil
	}
	status, isRefusal := statuses[refusal.Condition]
	if !isRefusal && errors.Is(limited.Err(), context.DeadlineExceeded) {
		// The request has timed out in an outage. Clients never retry after an error status, but do reconnect after a close,
		// perhaps to a node that has a quorum. So close the connection.
		return nil, amqp.Errorf(amqp.ErrCondConnectionForced, "%s; connect again, and repeat %.200q", refusal.Description, r)
	}
	if refusal.Condition == amqp.ErrCondUnauthorizedAccess {
		s.cfg.Guard.Denied(from.actor, refusal, "request", r.String())
	} else if refusal.Condition != amqp.ErrCondNotFound {
		// RabbitMQ's Go client reports only the status, so the log is the only place where the user can find the reason.
		s.cfg.Logger.Warn("refused a request to /management", "user", from.actor.User, "request", r.String(), "reason", refusal.Description)
	}
	status = cmp.Or(status, "503")
	if !from.knowsAllStatuses && status != "404" && status != "409" {
		status = "400"
	}
	// The body must not be a map, because the Go client treats a map as success regardless of the status.
	return encodeReply(p.MessageID, status, refusal.Description), nil
}

func encodeReply(requestID any, status string, body any) []byte {
	m := amqp.Message{
		Properties:            &amqp.Properties{Subject: status, CorrelationID: requestID},
		ApplicationProperties: amqp.Map{{Key: "http:response", Value: "1.1"}},
		Value:                 body,
	}
	return m.Append(nil)
}

// request is a decoded request.
type request struct {
	caller
	cfg          *Config
	method, path string
	body         any
	queue        store.QueueRequest // set by setQueue
	status       string             // the status for a successful reply that has a body
}

func (r *request) String() string { return fmt.Sprintf("%.20s %.1000s", r.method, r.path) }

const queuesPath = "/queues/"

func (c *Config) isMember() bool { return c.Queues != nil && c.Guard.Trusts(c.Node) }

// execute runs the request, and returns the body of the reply, or nil if the reply has no body.
func (r *request) execute(ctx context.Context) (amqp.Map, *amqp.Error) {
	if !r.cfg.isMember() {
		return nil, unsupportedf("node %s is not a cluster member, so it cannot manage queues and exchanges; connect to a member, "+
			"or omit the request, since a link to /queues/NAME creates its queue", r.cfg.Node)
	}
	if name, ok := strings.CutPrefix(r.path, naming.ExchangesPath); ok {
		return nil, r.onExchange(ctx, name)
	}
	if rest, ok := strings.CutPrefix(r.path, bindingsPath); ok {
		return nil, r.onBinding(ctx, rest)
	}
	if rest, ok := strings.CutPrefix(r.path, queuesPath); ok {
		return r.onQueue(ctx, rest)
	}
	return nil, r.errUnsupported()
}

// setQueue sets r.queue from the queue's percent-encoded name.
func (r *request) setQueue(name string) *amqp.Error {
	queue, err := naming.ParseAddress(queuesPath + name)
	if err := cmp.Or(err, naming.CheckAddress(queue.Name), naming.CheckPublishable(queue.Name)); err != nil {
		return invalidf("the queue's name: %s", err.Description)
	}
	if strings.HasPrefix(queue.Name, naming.TemporaryPrefix) {
		return invalidf("names that begin with %q are reserved for temporary addresses; use another", naming.TemporaryPrefix)
	}
	r.queue = store.QueueRequest{Address: queue.Name, User: r.actor.User, Claim: r.claims.find(queue.Name).ID()}
	return nil
}

// onQueue executes a request for NAME or NAME/messages.
func (r *request) onQueue(ctx context.Context, rest string) (amqp.Map, *amqp.Error) {
	name, isMessages := strings.CutSuffix(rest, "/messages")
	if strings.ContainsAny(name, "/?") {
		return nil, r.errUnsupported()
	}
	if err := r.setQueue(name); err != nil {
		return nil, err
	}
	switch {
	case r.method == "PUT" && !isMessages:
		return r.declare(ctx)
	case r.method == "GET" && !isMessages:
		return r.get(ctx)
	case r.method == "DELETE" && isMessages:
		return r.purge(ctx)
	case r.method == "DELETE":
		return r.delete(ctx)
	}
	return nil, r.errUnsupported()
}

func (r *request) errUnsupported() *amqp.Error {
	remedy := "declare, bind, unbind and delete queues and exchanges, or use the posthouse command"
	if strings.HasPrefix(r.path, "/auth") {
		remedy = "a login cannot be renewed; connect again with the new credentials"
	}
	return unsupportedf("%.200q is not supported: %s", r, remedy)
}

// check returns an error unless the user has a permission on the queue's address.
func (r *request) check(action auth.Action) *amqp.Error { return r.checkOn(action, r.queue.Address) }

func (r *request) checkOn(action auth.Action, address string) *amqp.Error {
	if err := r.cfg.Guard.User(r.actor.User).Check(action, address); err != nil {
		return wire.Unauthorized(err)
	}
	return nil
}

func (r *request) declare(ctx context.Context) (amqp.Map, *amqp.Error) {
	denial := r.check(auth.CreateQueue)
	mayUse := r.check(auth.Receive) == nil || r.check(auth.Send) == nil
	if denial != nil && !mayUse {
		return nil, denial
	}
	wanted, err := parseDeclaration(r.body)
	if err := cmp.Or(err, r.cfg.CheckNewQueue(r.queue.Address)); err != nil {
		return nil, err
	}
	r.queue.AutoCreate = denial == nil
	var newClaim *Claim
	if wanted.exclusive {
		// An exclusive queue locks out all other consumers, and is deleted with its messages when the connection's claim (its
		// ownership of the queue) ends. So require both create-queue and receive.
		if err := cmp.Or(denial, r.check(auth.Receive)); err != nil {
			return nil, err
		}
		claim, isNew, err := r.claims.add(r.queue.Address, wanted.autoDelete)
		if err != nil {
			return nil, err
		}
		r.queue.Claim = claim.id
		if isNew {
			newClaim = claim
		}
	}
	info, err := r.cfg.Queues.Declare(ctx, r.queue, wanted.limits)
	if err != nil && newClaim != nil {
		r.claims.end(newClaim) // Ending the claim deletes the queue, which may have been created despite the error.
	}
	if info.Created {
		r.status = "201" // without 201, the Java client assumes that the name it generated was already in use
	}
	return r.describeQueue(&info), err
}

func (r *request) get(ctx context.Context) (amqp.Map, *amqp.Error) {
	if err := r.check(auth.Receive); err != nil {
		return nil, err
	}
	info, err := r.cfg.Queues.Get(ctx, r.queue)
	return r.describeQueue(&info), err
}

func (r *request) purge(ctx context.Context) (amqp.Map, *amqp.Error) {
	if err := r.check(auth.Receive); err != nil {
		return nil, err
	}
	messages, err := r.cfg.Queues.Purge(ctx, r.queue)
	wasEmpty := err == nil && messages == 0
	if !wasEmpty {
		r.audit(err, "action", "purge", "queue", model.QueueName(r.queue.Address), "messages", messages)
	}
	return amqp.Map{{Key: "message_count", Value: messages}}, err
}

func (r *request) delete(ctx context.Context) (amqp.Map, *amqp.Error) {
	if err := cmp.Or(r.check(auth.CreateQueue), r.check(auth.Receive)); err != nil {
		return nil, err
	}
	if claim := r.claims.find(r.queue.Address); claim != nil {
		claim.deleting.Store(true)
		defer r.claims.end(claim)
	}
	messages, err := r.cfg.Queues.Delete(ctx, r.queue)
	r.audit(err, "action", "delete", "queue", model.QueueName(r.queue.Address), "messages", messages)
	if err != nil && err.Condition == amqp.ErrCondNotFound {
		err = nil // succeed as RabbitMQ does, so that the request is idempotent
	}
	return amqp.Map{{Key: "message_count", Value: messages}}, err
}

// audit records a change to a queue or an exchange. attrs must give the decoded names, because a client could disguise a name in
// the path by percent-encoding it. If the user exceeds the audit rate limit, audit blocks while the request keeps its slot, which
// throttles the user.
func (r *request) audit(err *amqp.Error, attrs ...any) {
	attrs = append([]any{"request", r.String()}, attrs...)
	ctx := context.Background() // not the request's context, which a client could cancel by detaching
	if err == nil {
		r.cfg.Guard.AuditDeletion(ctx, r.actor, "client action", attrs...)
	} else if _, isRefusal := statuses[err.Condition]; !isRefusal {
		// The error is not a definite refusal, so the request may have taken effect.
		r.cfg.Guard.AuditDeletion(ctx, r.actor, "client action failed", append(attrs, "error", err.Description)...)
	}
}

func invalidf(format string, args ...any) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondInvalidField, format, args...)
}

func unsupportedf(format string, args ...any) *amqp.Error {
	return amqp.Errorf(amqp.ErrCondNotImplemented, format, args...)
}
