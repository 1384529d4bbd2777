package node

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"github.com/posthouse/posthouse/router/amqp/transcript"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/meta"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// handleOperations answers what operators do to subscriptions beyond their limits.
func (a *adminServer) handleOperations(handle func(pattern string, f func(r *http.Request) (any, error))) {
	one := admin.PathSubscriptions + "/{name}"
	handle("GET "+one+"/why", a.why)
	handle("GET "+one+"/messages", a.peek)
	handle("DELETE "+one+"/messages", a.purge)
	handle("DELETE "+one+"/messages/{seq}", a.skip)
	handle("POST "+one+"/requeue", a.requeue)
	handle("GET "+admin.PathDeadLetters, a.deadLetters)
	handle("POST "+one+"/undelete", a.undelete)
	handle("POST "+one+"/pause", a.pause)
	handle("POST "+one+"/resume", func(r *http.Request) (any, error) { return a.setPause(r, rpc.PauseRequest{}) }) // ... or was suspended by its limit
}

// number reads a position or a count of a request; what is not there is otherwise.
func number(name, text string, otherwise uint64) (uint64, error) {
	if text == "" {
		return otherwise, nil
	}
	n, err := strconv.ParseUint(text, 10, 64)
	if err != nil || n == 0 {
		return 0, badRequest("%s: %q is not a number above 0", name, text)
	}
	return n, nil
}

// peek shows a part of a backlog.
func (a *adminServer) peek(r *http.Request) (any, error) {
	query := r.URL.Query()
	at, err := number("at", query.Get("at"), 0)
	if err != nil {
		return nil, err
	}
	count, err := number("count", query.Get("count"), 10)
	if err != nil {
		return nil, err
	}
	s, err := a.find(r.Context(), ref(r))
	if err != nil {
		return nil, err
	}
	var got rpc.PeekResponse
	request := rpc.PeekRequest{Sub: s.ID, From: at, Count: int(min(count, rpc.MaxPeekMessages))}
	if err := a.node.waypoint.AskShard(r.Context(), s.Shard, rpc.OpPeek, request, &got); err != nil {
		return nil, err
	}
	out := admin.Messages{Messages: []admin.Message{}}
	for i := range got.Messages {
		m, err := messageView(&got.Messages[i])
		if err != nil {
			return nil, err
		}
		out.Messages = append(out.Messages, m)
	}
	if got.More {
		out.Next = got.Messages[len(got.Messages)-1].Seq + 1
	}
	return out, nil
}

func messageView(m *rpc.PeekedMessage) (admin.Message, error) {
	words := transcript.Message(m.Payload)
	encoded, err := json.Marshal(words)
	return admin.Message{Seq: m.Seq, Stored: time.UnixMilli(m.Time).UTC(), Expires: timeOf(m.Expires), Size: m.Size, State: string(m.State), Since: timeOf(m.Since),
		Failures: m.Failed, Message: encoded, Text: words.String(), DeadLetter: deadLetterView(m.Payload)}, err
}

// timeOf is a time that may not be there.
func timeOf(ms int64) *time.Time {
	if ms == 0 {
		return nil
	}
	t := time.UnixMilli(ms).UTC()
	return &t
}

// skip gives up one message.
func (a *adminServer) skip(r *http.Request) (any, error) {
	seq, err := number("the message's position", r.PathValue("seq"), 0)
	if err != nil {
		return nil, err
	}
	return a.giveUp(r, rpc.DropMessagesRequest{Seq: seq})
}

// purge gives up the backlog, up to a position that whoever asks has seen; what has come since stays.
func (a *adminServer) purge(r *http.Request) (any, error) {
	through, err := number("through", r.URL.Query().Get("through"), 0)
	if err != nil {
		return nil, err
	}
	return a.giveUp(r, rpc.DropMessagesRequest{Through: through})
}

func (a *adminServer) giveUp(r *http.Request, request rpc.DropMessagesRequest) (any, error) {
	dry, err := dryRun(r)
	if err != nil {
		return nil, err
	}
	s, err := a.find(r.Context(), ref(r))
	if err != nil {
		return nil, err
	}
	if s.Error != "" {
		return nil, &statusError{http.StatusServiceUnavailable, admin.Error{Condition: "posthouse:unavailable", Message: fmt.Sprintf("shard %d can't be asked now: %s", s.Shard, s.Error)}}
	}
	if request.Seq == 0 && request.Through == 0 {
		request.Through = s.Head
	}
	request.Sub = s.ID
	if dry {
		var would rpc.DryRunDropResponse
		err := a.node.waypoint.AskShard(r.Context(), s.Shard, rpc.OpTryGiveUp, request, &would)
		return admin.DropResult{Name: s.Name, Messages: would.Messages, NotFound: would.Gone, DryRun: true, Bytes: would.Bytes, InFlight: would.InFlight}, err
	}
	var got rpc.DropMessagesResponse
	if err := a.node.waypoint.AskShard(r.Context(), s.Shard, rpc.OpGiveUp, request, &got); err != nil {
		return nil, err
	}
	out := admin.DropResult{Name: s.Name, Messages: got.Total - min(got.Total, s.Causes[model.CauseOperator.String()]), NotFound: got.Gone}
	a.node.log.Info("an operator has given up messages", "subscription", s.Name, "address", s.Address, "messages", out.Messages, "seq", request.Seq, "through", request.Through)
	return out, nil
}

// pause has a subscription's link get nothing for a while. The link stays, and is told.
func (a *adminServer) pause(r *http.Request) (any, error) {
	var in admin.PauseRequest
	if err := decodeBody(r, &in); err != nil {
		return nil, err
	}
	var request rpc.PauseRequest
	switch {
	case in.Until != nil && in.For != "":
		return nil, badRequest("until and for: only one of them can be meant")
	case in.For != "":
		d, err := model.ParseDuration(in.For)
		if err != nil {
			return nil, badRequest("for: %v", err)
		}
		if request.For = d.Milliseconds(); request.For <= 0 {
			return nil, badRequest("for: %s is too short; use at least 1ms", in.For)
		}
	case in.Until != nil:
		if request.Until = in.Until.UnixMilli(); request.Until <= time.Now().UnixMilli() {
			return nil, badRequest("until: %s is over", in.Until.UTC().Format(time.RFC3339))
		}
	default:
		request.For = rpc.UntilResumed
	}
	return a.setPause(r, request)
}

// setPause pauses the subscription that r names, or resumes it if request is empty.
func (a *adminServer) setPause(r *http.Request, request rpc.PauseRequest) (any, error) {
	s, err := a.find(r.Context(), ref(r))
	if err != nil {
		return nil, err
	}
	resume := request == rpc.PauseRequest{}
	request.Sub = s.ID
	if err := a.node.waypoint.AskShard(r.Context(), s.Shard, rpc.OpPause, request, &struct{}{}); err != nil {
		return nil, err
	}
	if resume {
		if err := a.node.waypoint.HoldAgain(r.Context(), s.Shard, s.ID); err != nil {
			return nil, err
		}
	}
	a.node.log.Info(map[bool]string{true: "an operator has resumed a subscription", false: "an operator has paused a subscription"}[resume], "subscription", s.Name, "address", s.Address)
	return a.find(r.Context(), meta.Ref{ID: s.ID, AnyOwner: true})
}

// undelete takes a deleted subscription back.
func (a *adminServer) undelete(r *http.Request) (any, error) {
	var in admin.UndeleteRequest
	if err := decodeBody(r, &in); err != nil {
		return nil, err
	}
	info, err := a.node.waypoint.Subscriptions().Undelete(r.Context(), meta.UndeleteRequest{Ref: ref(r), As: in.As})
	if err != nil {
		return nil, err
	}
	return a.find(r.Context(), meta.Ref{ID: info.ID, AnyOwner: true})
}
