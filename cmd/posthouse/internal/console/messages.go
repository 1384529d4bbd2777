package console

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/stored"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// messagesPage is the data of messages.html.
type messagesPage struct {
	Subscription   *admin.Subscription
	Messages       []message
	Next           uint64
	Searched       uint64 // the number of messages tested against the selector
	SelectorError  error
	HasDeadLetters bool
}

// message is a message that was read from a backlog without being consumed, split into its body and fields for display.
type message struct {
	admin.Message
	Body   string
	Fields []stored.Field
}

const (
	peekCount = 20
	// searchTime bounds how long one page keeps searching, so that the browser gets a response.
	searchTime = 5 * time.Second
)

func loadMessages(r *request) (any, error) {
	at, err := parseNumber("at", r.Query("at"))
	if err != nil {
		return nil, err
	}
	s, err := r.subscription()
	if err != nil {
		return nil, err
	}
	r.Title = "Messages of " + s.Name
	found, err := peek(r, admin.PeekRequest{
		SubscriptionRef: refOf(&s), At: at, Selector: r.Query("selector"), Dropped: r.Query("dropped") != "", DropFilter: dropFilter(r.Query),
	})
	p := messagesPage{Subscription: &s, Next: found.Next, Searched: found.Searched}
	if errors.Is(err, admin.ErrInvalid) {
		// The page keeps the search form, so that the user can correct the selector.
		p.SelectorError = err
		return p, nil
	}
	for _, m := range found.Messages {
		p.Messages = append(p.Messages, splitMessage(m))
		p.HasDeadLetters = p.HasDeadLetters || m.DeadLetter != nil
	}
	return p, err
}

// peek reads pages from the API until it has peekCount messages, the backlog ends, or searchTime has passed.
func peek(r *request, req admin.PeekRequest) (found admin.Messages, err error) {
	for start := time.Now(); ; req.At = found.Next {
		req.Count = uint64(peekCount - len(found.Messages))
		page, err := r.api.Peek(r.ctx, req)
		if err != nil {
			return found, err
		}
		found.Append(page)
		if found.Next == 0 || len(found.Messages) == peekCount || time.Since(start) > searchTime {
			return found, nil
		}
	}
}

var sectionOrder = []string{"properties", "application-properties", "header", "message-annotations", "delivery-annotations", "footer"}

// deadLetterAnnotation is the annotation that splitMessage leaves out of message.Fields, because admin.Message.DeadLetter holds
// the same values.
const deadLetterAnnotation = "x-opt-posthouse-dead-letter"

func splitMessage(m admin.Message) message {
	out := message{Message: m}
	var sections map[string]json.RawMessage
	if json.Unmarshal(m.Message, &sections) != nil {
		out.Body = human.Escape(m.Text)
		return out
	}
	for _, section := range sectionOrder {
		var fields map[string]json.RawMessage
		_ = json.Unmarshal(sections[section], &fields) // the section may be absent
		for _, name := range slices.Sorted(maps.Keys(fields)) {
			if m.DeadLetter == nil || section != "message-annotations" || name != deadLetterAnnotation {
				out.Fields = append(out.Fields, stored.Field{Section: section, Name: name, Value: stored.PlainText(fields[name])})
			}
		}
	}
	body := stored.PlainText(sections["body"])
	if name := sections["truncated"]; name != nil {
		body = "(not shown: the section " + stored.PlainText(name) + " before it is too large)"
	}
	out.Body = stored.Format([]byte(body))
	if sections["more"] != nil {
		out.Body += "\n(the body has further sections)"
	}
	return out
}

var messageActions = map[string]action{
	"skip":      onSubscription(previewSkip, skip),
	"requeue":   forOwners(onSubscription(previewRequeue, requeue)),
	"redeliver": forOwners(onSubscription(previewRedeliver, redeliver)),
}

func errNotInBacklog(seq uint64) error {
	return admin.Errorf(admin.ErrNotFound, "message %d is no longer in the backlog", seq)
}

// trySkip skips the message that the form names, or only checks the request if dryRun is set. movedTo is the dead-letter address
// that receives the message, or "" if the message is dropped.
func trySkip(r *request, s *admin.Subscription, dryRun bool) (seq uint64, movedTo string, err error) {
	if seq, err = r.seq("seq"); err != nil {
		return 0, "", err
	}
	result, err := r.api.Skip(r.ctx, admin.SkipRequest{SubscriptionRef: refOf(s), Seq: seq, DryRun: dryRun})
	if result.NotFound {
		err = errNotInBacklog(seq)
	}
	return seq, result.DeadLetterAddress, err
}

func previewSkip(r *request, s *admin.Subscription) (*confirmation, error) {
	seq, movedTo, err := trySkip(r, s, true)
	c := &confirmation{
		Question: fmt.Sprintf("Drop message %d of %s?", seq, s.Name), Button: "Drop 1 message", Destructive: true,
		Effects: []string{"Notifies the subscriber of a gap with the cause operator."},
	}
	if movedTo != "" {
		c.Question = fmt.Sprintf("Move message %d of %s to %s?", seq, s.Name, movedTo)
		c.Button = "Move 1 message"
	}
	return c, err
}

func skip(r *request, s *admin.Subscription) (string, error) {
	seq, movedTo, err := trySkip(r, s, false)
	if movedTo != "" {
		return fmt.Sprintf("Moved message %d to %s.", seq, movedTo), err
	}
	return fmt.Sprintf("Dropped message %d.", seq), err
}

// requeueRequest reads the form that requeues dead letters. The form selects either one message, with the field "seq", or all
// messages up to the sequence number in the field "through".
func requeueRequest(r *request, s *admin.Subscription) (req admin.RequeueRequest, err error) {
	req = admin.RequeueRequest{SubscriptionRef: refOf(s), Through: s.LastSeq, To: strings.TrimSpace(r.Form("to"))}
	if r.Form("seq") != "" {
		req.At, err = r.seq("seq")
		req.Through = req.At
	} else if r.Form("confirm") == "yes" {
		req.Through, err = r.seq("through")
	}
	return req, err
}

func previewRequeue(r *request, s *admin.Subscription) (*confirmation, error) {
	req, err := requeueRequest(r, s)
	if err != nil {
		return nil, err
	}
	preview, err := loss.OfRequeue(r.ctx, r.api, s, req)
	if err != nil || (preview.Selected == 0 && !preview.AtLeast) {
		return nil, cmp.Or(err, errNothingToRequeue)
	}
	count := human.Plural(preview.Selected, "message")
	if preview.AtLeast {
		count = "at least " + count
	}
	c := &confirmation{
		Question: "Requeue " + count + " from " + s.Name + "?", Button: "Requeue " + count,
		Effects: []string{
			"Moves each message to " + cmp.Or(req.To, "the subscription or queue that it came from") + ".",
			"The limits of the destination apply. At a limit, drop-oldest drops one of its messages for each requeued one.",
		},
		Fields: url.Values{"through": {fmt.Sprint(req.Through)}},
	}
	c.Destructive = len(preview.Problems) > 0
	c.Effects = append(c.Effects, sentences(preview.Problems)...)
	return c, nil
}

var errNothingToRequeue = admin.Errorf(admin.ErrNotFound, "nothing was requeued: the messages are no longer in the queue")

// requeueTime bounds how long a requeue or a redelivery runs for one submitted form, so that the browser gets a response.
const requeueTime = 15 * time.Second

// requeue moves the selected dead letters in batches. Unless all were moved, it returns an error that includes the number moved.
func requeue(r *request, s *admin.Subscription) (string, error) {
	req, err := requeueRequest(r, s)
	if err != nil {
		return "", err
	}
	req.Count = admin.MaxRequeueCount
	var total admin.RequeueResult
	var failed uint64
	var problems []string
	for start := time.Now(); ; {
		batch, err := r.api.Requeue(r.ctx, req)
		if err != nil && total.Requeued == 0 {
			return "", err
		} else if err != nil {
			problems = append(problems, "stopped: "+err.Error())
		}
		total.Requeued += batch.Requeued
		total.Busy += batch.Busy
		failed += uint64(len(batch.Failed))
		if total.Failed == nil {
			total.Failed = batch.Failed
		}
		if req.At = batch.Next; req.At == 0 || req.At > req.Through {
			break
		}
		if time.Since(start) > requeueTime {
			problems = append(problems, "more remain, so requeue again or use `posthouse dlq requeue`")
			break
		}
	}
	if failed > 0 {
		problems = append(problems, fmt.Sprintf("could not move %s, such as message %d: %s", human.Count(failed), total.Failed[0].Seq,
			total.Failed[0].Error))
	}
	if total.Busy > 0 {
		problems = append(problems, fmt.Sprintf("skipped %s that a consumer is receiving", human.Count(total.Busy)))
	}
	moved := human.Plural(total.Requeued, "message")
	switch {
	case len(problems) > 0:
		return "", admin.Errorf(admin.ErrConflict, "requeued %s; %s", moved, strings.Join(problems, "; "))
	case total.Requeued == 0:
		return "", errNothingToRequeue
	}
	return "Requeued " + moved + ".", nil
}

func loadDeadLetters(r *request) (any, error) {
	if err := r.checkQuorum(); err != nil {
		return nil, err
	}
	return r.api.DeadLetterQueues(r.ctx)
}

var publishActions = map[string]action{"publish": {run: publish, stay: true}}

func publish(r *request) (string, error) {
	req := admin.PublishRequest{
		Address: strings.TrimSpace(r.Form("address")), Text: r.Form("body"), Subject: r.Form("subject"),
		ContentType: strings.TrimSpace(r.Form("content-type")), Properties: map[string]string{},
	}
	for line := range strings.Lines(r.Form("properties")) {
		name, value, ok := strings.Cut(line, "=")
		name = strings.TrimSpace(name)
		switch _, repeated := req.Properties[name]; {
		case !ok && name == "":
		case !ok || name == "" || repeated:
			return "", admin.Errorf(admin.ErrInvalid, "properties: invalid line %.60q; write each property once, as NAME=VALUE",
				strings.TrimSpace(line))
		default:
			req.Properties[name] = strings.TrimSpace(value)
		}
	}
	result, err := r.api.Publish(r.ctx, req)
	if err != nil {
		return "", err
	}
	notice := fmt.Sprintf("Message %s was accepted.", result.MessageID)
	switch paths, err := r.api.Paths(r.ctx, admin.PathsRequest{Address: strings.TrimPrefix(req.Address, "topic://")}); {
	case err != nil:
	case paths.Store != nil:
		notice += " It is stored for each queue or durable subscription that selects it."
	case len(paths.To) > 0:
		notice += " It went to the current subscribers, and is not stored."
	default:
		notice += " The address has no subscriber, subscription or queue, so the message was discarded."
	}
	return notice, nil
}
