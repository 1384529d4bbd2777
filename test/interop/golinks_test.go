//go:build external

package interop

import (
	"encoding/hex"
	"fmt"
	"maps"
	"reflect"
	"strconv"
	"strings"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/waypoint/client"
)

func (g *goClient) receiver(args map[string]string) error {
	link := args["link"]
	session, err := g.session(args)
	if err != nil {
		return err
	}
	o := &goamqp.ReceiverOptions{Name: link, Properties: map[string]any{}}
	if _, ok := args["durable"]; ok {
		o.SourceDurability, o.SourceExpiryPolicy = goamqp.DurabilityUnsettledState, goamqp.ExpiryPolicyNever
	}
	if n, err := strconv.Atoi(args["timeout"]); err == nil {
		o.SourceDurability, o.SourceExpiryPolicy, o.SourceExpiryTimeout = goamqp.DurabilityUnsettledState,
			goamqp.ExpiryPolicyLinkDetach, uint32(n)
	}
	if selector, ok := args["selector"]; ok {
		o.Filters = []goamqp.LinkFilter{goamqp.NewSelectorFilter(selector)}
	}
	if _, ok := args["settled"]; ok {
		o.RequestedSenderSettleMode = goamqp.SenderSettleModeSettled.Ptr()
	}
	if n, err := strconv.Atoi(args["credit"]); err == nil {
		o.Credit = int32(n)
		if n == 0 {
			o.Credit = -1 // manual credit
		}
	}
	for k, v := range args {
		if name, ok := strings.CutPrefix(k, "prop:"); ok {
			o.Properties[name] = v
			if n, err := strconv.ParseInt(v, 10, 64); err == nil {
				o.Properties[name] = n
			}
		}
	}
	o.OnLinkStateProperties = func(p map[string]any) { g.events <- event{Event: "state", Link: link, Properties: p} }
	r, err := session.NewReceiver(g.ctx, args["address"], o)
	if err != nil {
		g.events <- event{Event: "attached", Link: link}
		g.reportError(link, "link error", err)
		return nil
	}
	g.mu.Lock()
	g.receivers[link] = r
	g.mu.Unlock()
	// go-amqp does not expose the remote source beyond its address.
	g.events <- event{Event: "attached", Link: link, Terminus: &terminus{Address: r.Address()}, Properties: r.Properties()}
	_, manual := args["manual"]
	g.wg.Go(func() { g.receive(link, r, manual) })
	return nil
}

func (g *goClient) receive(link string, r *goamqp.Receiver, manual bool) {
	for {
		m, err := r.Receive(g.ctx, nil)
		if err != nil {
			g.reportEnd(r, event{Event: "error", Link: link, What: "link lost"}, err)
			return
		}
		e := event{Event: "message", Link: link, ID: m.Properties.MessageID.(string)}
		if h := m.Header; h != nil {
			e.Count, e.First = h.DeliveryCount, h.FirstAcquirer
		}
		if reported := client.GapOf(m); reported != nil {
			e.Gap = &gap{Messages: reported.Messages, Causes: map[string]uint64{}}
			for cause, n := range reported.Causes {
				e.Gap.Causes[string(cause)] = n
			}
		}
		if kind := goKind(m); kind != "" {
			e.Kind, e.Intact = kind, sameBody(m, kind)
		} else {
			e.Size, e.Intact = len(m.GetData()), string(m.GetData()) == string(pattern(len(m.GetData())))
		}
		if manual {
			g.mu.Lock()
			g.unsettled[link+"\t"+e.ID] = m
			g.mu.Unlock()
		} else if err := r.AcceptMessage(g.ctx, m); err != nil {
			g.reportEnd(r, event{Event: "error", Link: link, What: "accept failed"}, err)
			return
		}
		g.events <- e // only after the accept, since the next command may end the session
	}
}

func (g *goClient) sender(args map[string]string) error {
	link := args["link"]
	session, err := g.session(args)
	if err != nil {
		return err
	}
	o := &goamqp.SenderOptions{Name: link}
	if _, ok := args["settled"]; ok {
		o.SettlementMode = goamqp.SenderSettleModeSettled.Ptr()
	}
	s, err := session.NewSender(g.ctx, args["address"], o)
	if err != nil {
		g.events <- event{Event: "attached", Link: link}
		g.reportError(link, "link error", err)
		return nil
	}
	g.mu.Lock()
	g.senders[link] = s
	g.mu.Unlock()
	g.events <- event{Event: "attached", Link: link, Terminus: &terminus{Address: s.Address()}}
	return nil
}

func (g *goClient) send(args map[string]string) error {
	m := &goamqp.Message{}
	e := event{Event: "sent", Link: args["link"], ID: args["id"]}
	if kind, ok := args["kind"]; ok {
		m = goKinds[kind]()
		e.Kind = kind
	}
	if m.Properties == nil {
		m.Properties = &goamqp.MessageProperties{}
	}
	m.Properties.MessageID = args["id"]
	if e.Kind != "" {
		m.Properties.Subject, m.Properties.ReplyTo = &e.Kind, &goReplyTo
	}
	if n, err := strconv.Atoi(args["size"]); err == nil {
		m.Data = [][]byte{pattern(n)}
	} else if n, err := strconv.Atoi(args["total"]); err == nil {
		m.Data = [][]byte{pattern(n - 100)}
		b, err := m.MarshalBinary()
		if err != nil {
			return err
		}
		m.Data[0] = pattern(n - 100 + n - len(b))
	}
	b, err := m.MarshalBinary()
	if err != nil {
		return err
	}
	e.Size = len(b)
	if e.Kind != "" {
		e.Hex = hex.EncodeToString(b)
	}
	sender := g.senders[args["link"]]
	if _, settled := args["settled"]; settled {
		err := sender.Send(g.ctx, m, nil)
		g.events <- e
		return err
	}
	receipt, err := sender.SendWithReceipt(g.ctx, m, nil)
	if err != nil {
		return err
	}
	g.events <- e
	g.wg.Go(func() {
		state, err := receipt.Wait(g.ctx)
		o := event{Event: "outcome", Link: args["link"], ID: args["id"]}
		switch s := state.(type) {
		case *goamqp.StateAccepted:
			o.State = "accepted"
		case *goamqp.StateReleased:
			o.State = "released"
		case *goamqp.StateModified:
			o.State = "modified"
		case *goamqp.StateRejected:
			o.State = "rejected"
			if s.Error != nil {
				o.Condition, o.Text = string(s.Error.Condition), s.Error.Description
			}
		default:
			o.State = fmt.Sprint(err)
		}
		g.events <- o
	})
	return nil
}

func (g *goClient) drain(link string) error {
	r := g.receivers[link]
	g.wg.Go(func() {
		if err := r.DrainCredit(g.ctx, nil); err != nil {
			g.reportError(link, "drain", err)
			return
		}
		g.events <- event{Event: "drained", Link: link}
	})
	return nil
}

func (g *goClient) settle(args map[string]string) error {
	key := args["link"] + "\t" + args["id"]
	g.mu.Lock()
	r, m := g.receivers[args["link"]], g.unsettled[key]
	delete(g.unsettled, key)
	g.mu.Unlock()
	switch args["outcome"] {
	case "accepted":
		return r.AcceptMessage(g.ctx, m)
	case "rejected":
		return r.RejectMessage(g.ctx, m, nil)
	case "released":
		return r.ReleaseMessage(g.ctx, m)
	}
	return r.ModifyMessage(g.ctx, m,
		&goamqp.ModifyMessageOptions{DeliveryFailed: true, UndeliverableHere: args["outcome"] == "undeliverable"})
}

// pattern returns size bytes whose values depend on their offsets.
func pattern(size int) []byte {
	b := make([]byte, size)
	for i := range b {
		b[i] = byte(i ^ i>>8 ^ i>>16)
	}
	return b
}

// The annotations that every stored delivery has.
const (
	annotationSequence = "x-opt-posthouse-sequence"
	annotationTime     = "x-opt-posthouse-time"
)

// sameBody reports whether got equals a locally encoded and decoded message of the given kind, ignoring header,
// properties, and the annotations of a stored delivery.
func sameBody(got *goamqp.Message, kind string) bool {
	annotations := maps.Clone(got.Annotations)
	delete(annotations, annotationSequence)
	delete(annotations, annotationTime)
	var want goamqp.Message
	b, err := goKinds[kind]().MarshalBinary()
	if err == nil {
		err = want.UnmarshalBinary(b)
	}
	return err == nil && reflect.DeepEqual(got.Data, want.Data) && reflect.DeepEqual(got.Value, want.Value) &&
		reflect.DeepEqual(got.Sequence, want.Sequence) &&
		reflect.DeepEqual(got.ApplicationProperties, want.ApplicationProperties) && maps.EqualFunc(annotations, want.Annotations, reflect.DeepEqual) &&
		reflect.DeepEqual(got.Footer, want.Footer)
}
