package rpc

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Handler serves requests, typically with a type switch that ends in Unsupported. A Handler must not block, and must call reply
// once, from any goroutine, with a result (nil if the operation has none) or an error. The caller receives *Error and
// *NotLeaderError unchanged, and any other error as an *UnavailableError.
type Handler func(from string, req proto.Message, reply func(proto.Message, error))

// Caller sends requests to the leader of a group. Hub implements it.
type Caller interface {
	CallLeader(ctx context.Context, group uint32, req proto.Message) (proto.Message, error)
}

// Call is Hub.CallLeader for an operation whose result has type Resp.
func Call[Resp proto.Message](ctx context.Context, c Caller, group uint32, req proto.Message) (Resp, error) {
	result, err := c.CallLeader(ctx, group, req)
	resp, ok := result.(Resp)
	if err == nil && !ok {
		err = fmt.Errorf("%s: unexpected response to %s", Address(group), Name(req))
	}
	return resp, err
}

// Unsupported returns the error for a request that a Handler has no case for.
func Unsupported(req proto.Message) *Error { return unsupported(string(proto.MessageName(req))) }

func unsupported(name string) *Error {
	return Errorf(amqp.ErrCondNotImplemented, "unsupported request %q; the node may run an older version of Posthouse", name)
}

// pendingCall is a request in flight.
type pendingCall struct {
	node     string
	response chan *pb.Response // capacity 1
}

// Handle sets this node's handler for requests to a group, or removes the handler if handler is nil. Without a handler, requests
// fail with *NotLeaderError.
func (h *Hub) Handle(group uint32, handler Handler) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if handler == nil {
		delete(h.handlers, group)
		return
	}
	h.handlers[group] = handler
	h.addGroupLocked(group)
}

// CallNode sends req to one node, once, and waits for the response or the end of ctx. After an error other than *Error
// or *NotLeaderError, the request may or may not have had an effect.
func (h *Hub) CallNode(ctx context.Context, node string, group uint32, req proto.Message) (proto.Message, error) {
	id, pending := newID(), &pendingCall{node: node, response: make(chan *pb.Response, 1)}
	packet, err := requestPacket(header{dir: call, group: group, session: id}, req)
	if err != nil {
		return nil, Errorf(amqp.ErrCondInvalidField, "invalid request: %v", err)
	}
	h.mu.Lock()
	if h.closed {
		h.mu.Unlock()
		return nil, ErrClosed
	}
	h.calls[id] = pending
	h.mu.Unlock()
	defer func() {
		h.mu.Lock()
		delete(h.calls, id)
		h.mu.Unlock()
	}()
	if !h.send(node, group, packet) {
		return nil, ErrNoRoute
	}
	select {
	case resp := <-pending.response:
		return decodeResponse(resp)
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-h.done:
		return nil, ErrClosed
	}
}

// CallLeader sends req to the leader of a group, and retries until the request succeeds, the request fails with an *Error, or ctx
// ends. Requests must therefore be idempotent.
func (h *Hub) CallLeader(ctx context.Context, group uint32, req proto.Message) (proto.Message, error) {
	return LeaderCaller{Hub: h}.CallLeader(ctx, group, req)
}

// LeaderCaller is a Caller that adds options to Hub.CallLeader.
type LeaderCaller struct {
	Hub *Hub
	// FailIfStopped makes a call return a *StoppedError instead of waiting for a stopped shard (one that has been without a
	// leader for stopTimeout; see ShardWatch).
	FailIfStopped bool
	// OutlastCancel makes a call wait for the response to a request in flight, even if the context is canceled. Cancellation then
	// only prevents retries. A deadline still applies.
	//
	// The option is for callers that limit each user's concurrent requests. A leader never learns of a cancellation, and finishes
	// the work regardless. If a canceled call returned at once, a user could start unlimited work by repeatedly disconnecting
	// (G7, G15).
	OutlastCancel bool
}

// CallLeader implements Caller.
func (c LeaderCaller) CallLeader(ctx context.Context, group uint32, req proto.Message) (proto.Message, error) {
	h := c.Hub
	var hint string
	lastErr := ErrNoLeader
	for failures := 0; ; failures++ {
		// If the previous attempt got a NotLeaderError that names a leader (the hint), try that node, because the hint may be
		// newer than the advertised leader. Each hint is used only once.
		node, ok := hint, hint != ""
		hint = ""
		if !ok {
			node, ok = h.Resolve(group)
		}
		if ok {
			result, err := c.attempt(ctx, node, group, req)
			var refused *Error
			var notLeader *NotLeaderError
			switch {
			case err == nil, errors.As(err, &refused), errors.Is(err, ErrClosed):
				return result, err
			case errors.As(err, &notLeader):
				hint = notLeader.Leader
			}
			lastErr = err
		} else if c.FailIfStopped && h.shards.Stopped(group) {
			return nil, &StoppedError{Shard: group}
		}
		if err := h.waitToRetry(ctx, failures, group, node); err != nil {
			if errors.Is(err, ErrClosed) {
				return nil, err
			}
			return nil, fmt.Errorf("%s: %w: %w", Address(group), err, lastErr)
		}
	}
}

// attempt calls one node. With OutlastCancel, the call ignores the cancellation of ctx but keeps the deadline.
func (c LeaderCaller) attempt(ctx context.Context, node string, group uint32, req proto.Message) (proto.Message, error) {
	if !c.OutlastCancel {
		return c.Hub.attempt(ctx, node, group, req)
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	uncancelableCtx := context.WithoutCancel(ctx)
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		uncancelableCtx, cancel = context.WithDeadline(uncancelableCtx, deadline)
		defer cancel()
	}
	return c.Hub.attempt(uncancelableCtx, node, group, req)
}

// attempt calls one node, and stops waiting after AttemptTimeout or when the network learns of another leader.
func (h *Hub) attempt(ctx context.Context, node string, group uint32, req proto.Message) (proto.Message, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, AttemptTimeout, errAttemptTimeout)
	defer cancel()
	before, _ := h.Resolve(group)
	callCtx, abort := context.WithCancelCause(ctx)
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			changed := h.networkChanged()
			// Abort if the advertised leader changes to another node during the call. Comparing with node alone would abort a
			// call that follows a hint at once, because the hint can differ from the advertised leader from the start.
			if leader, ok := h.Resolve(group); ok && leader != node && leader != before {
				abort(ErrMoved)
				return
			}
			select {
			case <-changed:
			case <-callCtx.Done():
				return
			}
		}
	})
	result, err := h.CallNode(callCtx, node, group, req)
	// Report why the call was canceled, such as ErrMoved.
	if cause := context.Cause(callCtx); err != nil && cause != nil && errors.Is(err, context.Canceled) {
		err = cause
	}
	abort(nil)
	wg.Wait()
	return result, err
}

var errAttemptTimeout = errors.New("request timed out")

// waitToRetry waits until the backoff has passed or the network changes. The first three retries skip the wait if a different
// node is already advertised as the leader.
func (h *Hub) waitToRetry(ctx context.Context, failures int, group uint32, tried string) error {
	// Get the channel before looking up the leader, so that a change between the two calls still ends the wait.
	changed := h.networkChanged()
	if node, ok := h.Resolve(group); ok && node != tried && failures < 3 {
		return ctx.Err()
	}
	timer := time.NewTimer(h.backoff(failures + 1))
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-changed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-h.done:
		return ErrClosed
	}
}

// networkChanged returns a channel that is closed at the next change of the network.
func (h *Hub) networkChanged() <-chan struct{} {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.changed
}

// serveRequest passes a request to the group's handler.
func (h *Hub) serveRequest(from string, hd header, m *pb.Request) {
	h.mu.Lock()
	handler := h.handlers[hd.group]
	h.mu.Unlock()
	var once sync.Once
	reply := func(result proto.Message, err error) {
		once.Do(func() { h.send(from, hd.group, responsePacket(hd, result, err)) })
	}
	if handler == nil {
		reply(nil, &NotLeaderError{})
		return
	}
	switch req, err := decodeBody(m.Type, m.Body); {
	case errors.Is(err, protoregistry.NotFound):
		reply(nil, unsupported(m.Type))
	case err != nil:
		reply(nil, Errorf(amqp.ErrCondDecodeError, "malformed request %q: %v", m.Type, err))
	default:
		if denial := h.cfg.Authorize(from, req); denial != nil {
			reply(nil, denial)
		} else {
			handler(from, req, reply)
		}
	}
}

// completeCall passes a response to the waiting call, if any.
func (h *Hub) completeCall(from string, id uint64, m *pb.Response) {
	h.mu.Lock()
	h.recordProgressLocked(from, m)
	pending := h.calls[id]
	delete(h.calls, id)
	h.mu.Unlock()
	if pending != nil && pending.node == from {
		pending.response <- m
	}
}

func decodeBody(typeName string, body []byte) (proto.Message, error) {
	t, err := protoregistry.GlobalTypes.FindMessageByName(protoreflect.FullName(typeName))
	if err != nil {
		return nil, err
	}
	m := t.New().Interface()
	if err := proto.Unmarshal(body, m); err != nil {
		return nil, err
	}
	return m, checkLimits(m.ProtoReflect())
}

func requestPacket(hd header, req proto.Message) ([]byte, error) {
	body, err := proto.Marshal(req)
	if err != nil {
		return nil, err
	}
	return newPacket(hd, &pb.Request{Type: string(proto.MessageName(req)), Body: body})
}

// responsePacket encodes a handler's reply. A reply that cannot be encoded becomes an *UnavailableError.
func responsePacket(hd header, result proto.Message, err error) []byte {
	resp := new(pb.Response)
	if err == nil && result != nil {
		resp.Type = string(proto.MessageName(result))
		resp.Body, err = proto.Marshal(result)
	}
	var refused *Error
	var notLeader *NotLeaderError
	switch {
	case errors.As(err, &refused):
		resp = &pb.Response{Refused: refused.Proto()}
	case errors.As(err, &notLeader):
		resp = &pb.Response{NotLeader: &pb.NotLeader{Leader: notLeader.Leader}}
	case err != nil:
		resp = &pb.Response{Unavailable: new(strings.ToValidUTF8(err.Error(), "\uFFFD"))}
	}
	packet, err := newPacket(hd, resp)
	if err != nil {
		return responsePacket(hd, nil, err)
	}
	return packet
}

func decodeResponse(m *pb.Response) (proto.Message, error) {
	switch {
	case m.Refused != nil:
		return nil, ErrorFromProto(m.Refused)
	case m.NotLeader != nil:
		return nil, &NotLeaderError{Leader: m.NotLeader.Leader}
	case m.Unavailable != nil:
		return nil, &UnavailableError{Text: *m.Unavailable}
	case m.Type == "":
		return nil, nil
	}
	result, err := decodeBody(m.Type, m.Body)
	if err != nil {
		return nil, &UnavailableError{Text: fmt.Sprintf("cannot decode response %q: %v", m.Type, err)}
	}
	return result, nil
}
