package clients_test

import (
	"encoding/binary"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	. "github.com/posthouse/posthouse/router/internal/routertest"
)

func TestG15SectionsCannotBeForged(t *testing.T) {
	section := func(code uint64, v any) []byte {
		return amqp.AppendValue(nil, amqp.Described{Descriptor: code, Value: v})
	}
	annotations := func(code uint64, key any) []byte { return section(code, amqp.Map{{Key: key, Value: true}}) }
	gap := AnnotationGap
	userID := section(amqp.CodeProperties, []any{nil, []byte("admin")})
	r := Start(t, Plain)[0]
	subscriber := Receiver(t, r, "a", 100)
	for _, size := range []int{300, 2<<20 + 200<<10} {
		body := section(amqp.CodeData, make([]byte, size))
		inList := append(section(amqp.CodeValue, []any{make([]byte, size)}), userID...)
		binary.BigEndian.PutUint32(inList[4:], uint32(len(inList)-8))
		for name, payload := range map[string][]byte{
			"user-id after the body":     slices.Concat(body, userID),
			"annotations after the body": slices.Concat(body, annotations(amqp.CodeMessageAnnotations, gap)),
			"user-id inside a list":      inList,
			"footer":                     slices.Concat(body, annotations(amqp.CodeFooter, gap)),
			"binary key":                 slices.Concat(annotations(amqp.CodeMessageAnnotations, []byte(gap)), body),
		} {
			for format := range uint32(2) {
				t.Run(fmt.Sprint(name, " ", size, " ", format), func(t *testing.T) {
					forger := RawSender(t, DialClient(t, r), "a", amqp.SenderUnsettled)
					outcomes := make(chan endpoint.Outcome, 1)
					forger.OnOutcome = func(o *endpoint.Outcome) { outcomes <- *o }
					if _, err := forger.Send(Background(t), &endpoint.Outgoing{Tail: payload, Format: format}); err != nil {
						t.Fatal(err)
					}
					select {
					case o := <-outcomes:
						if _, rejected := o.State.(amqp.Rejected); rejected || o.Lost {
							return
						}
					case <-time.After(Timeout):
					}
					t.Fatal("the forged message was not refused")
				})
			}
		}
	}
	if _, err := Sender(t, r, "a", nil).SendWithReceipt(Background(t), AddressedTo("a", "honest"), nil); err != nil {
		t.Fatal(err)
	}
	m, err := subscriber.Receive(Background(t), nil)
	if err != nil || m.Properties == nil || m.Properties.To == nil {
		t.Fatalf("the subscriber did not get the honest message first: %v", err)
	}
}

func TestG15BusyConnectionDoesNotBlockRevocations(t *testing.T) {
	// Not simulated: the clock would stand still while a goroutine waits for the mutex.
	r := Start(t, Plain)[0]
	Sender(t, r, "a", nil)
	busy := r.Clients.Testing().FirstConn()
	busy.Lock()
	defer busy.Unlock()
	applied := make(chan struct{})
	go func() {
		defer close(applied)
		r.Clients.AuthChanged()
	}()
	select {
	case <-applied:
	case <-time.After(Timeout):
		t.Fatal("the change waits for the busy connection")
	}
}

func TestG11TransferWithoutPayloadIsRejected(t *testing.T) {
	Simulate(t, func(t *testing.T) {
		r := Start(t, Plain)[0]
		state := OutcomeOf(t, RawSender(t, DialClient(t, r), "a", amqp.SenderUnsettled), nil)
		if rejected, _ := state.(amqp.Rejected); rejected.Error == nil || rejected.Error.Condition != amqp.ErrCondDecodeError {
			t.Errorf("got the outcome %v, want a rejection with %s", state, amqp.ErrCondDecodeError)
		}
	})
}
