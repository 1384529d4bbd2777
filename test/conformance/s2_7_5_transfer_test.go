//go:build e2e

package conformance

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// 2.7.5: continuation frames may repeat the fields of the first frame.
func TestS2_7_5_ContinuationThatRepeats(t *testing.T) {
	s := newSession(t)
	snd, rcv := pair(s, 1)
	message := text("a message in three frames")
	first := &amqp.Transfer{}
	id := snd.sendFrames(message, []int{3, 4}, func(i int, t *amqp.Transfer) {
		if i == 0 {
			*first = *t
		}
		t.DeliveryID, t.DeliveryTag, t.MessageFormat = first.DeliveryID, first.DeliveryTag, first.MessageFormat
	})
	g := rcv.receive()
	if !sameText(g.payload, message) {
		t.Fatalf("got %x", g.payload)
	}
	rcv.accept(g)
	snd.wantAccepted(id)
}

// 2.7.5: a continuation frame must not contradict the first frame.
func TestS2_7_5_ContinuationThatContradicts(t *testing.T) {
	for name, change := range map[string]func(*amqp.Transfer){
		"delivery-id":    func(t *amqp.Transfer) { t.DeliveryID = amqp.Some(uint32(12345)) },
		"delivery-tag":   func(t *amqp.Transfer) { t.DeliveryTag = []byte("another") },
		"message-format": func(t *amqp.Transfer) { t.MessageFormat = amqp.Some(uint32(1)) },
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			snd := s.sender(freshAddress())
			snd.sendFrames(text("a message"), []int{3}, func(i int, t *amqp.Transfer) {
				if i == 1 {
					change(t)
				}
			})
			s.wantRefusal()
		})
	}
}

// 2.7.5: the first frame of a delivery needs a delivery-id and a delivery-tag.
func TestS2_7_5_FirstTransferMissingField(t *testing.T) {
	for name, change := range map[string]func(*amqp.Transfer){
		"delivery-id":  func(t *amqp.Transfer) { t.DeliveryID = amqp.Optional[uint32]{} },
		"delivery-tag": func(t *amqp.Transfer) { t.DeliveryTag = nil },
	} {
		for _, more := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s more=%t", name, more), func(t *testing.T) {
				s := newSession(t)
				snd := s.sender(freshAddress())
				snd.waitCredit()
				d := snd.delivery()
				d.More = more
				change(d)
				snd.transfer(d, text("message"))
				s.wantRefusal()
			})
		}
	}
}

// 2.7.5 settled: the flag on any frame settles the whole delivery.
func TestS2_7_5_SettledOnOneFrame(t *testing.T) {
	for settled := range 3 {
		t.Run(fmt.Sprint(settled), func(t *testing.T) {
			s := newSession(t)
			snd, rcv := pair(s, 1)
			snd.sendFrames(text("a message in three frames"), []int{3, 4}, func(i int, t *amqp.Transfer) {
				if i == settled {
					t.Settled = amqp.Some(true)
				}
			})
			rcv.accept(rcv.receive())
			s.wantQuiet()
		})
	}
}

// 2.7.5 rcv-settle-mode: a transfer cannot request mode second on a link with mode first.
func TestS2_7_5_ModeSecondOnALinkOfModeFirst(t *testing.T) {
	s := newSession(t)
	snd := s.sender(freshAddress())
	snd.waitCredit()
	d := snd.delivery()
	d.RcvSettleMode = amqp.Some(amqp.ReceiverSecond)
	snd.transfer(d, text("message"))
	s.wantRefusal()
}

// 2.7.5 rcv-settle-mode: the field is ignored in a settled transfer.
func TestS2_7_5_ModeSecondOfASettledTransfer(t *testing.T) {
	s := newSession(t)
	snd, rcv := pair(s, 1)
	snd.waitCredit()
	d := snd.delivery()
	d.RcvSettleMode, d.Settled = amqp.Some(amqp.ReceiverSecond), amqp.Some(true)
	snd.transfer(d, text("message"))
	rcv.receive()
	s.p.close()
}

// 2.7.5 rcv-settle-mode: a transfer may request mode first on a link with mode second.
func TestS2_7_5_ModeFirstOnALinkOfModeSecond(t *testing.T) {
	s := newSession(t)
	address := freshAddress()
	rcv := s.receiver(address, 1)
	snd := s.attach(amqp.RoleSender, address, func(a *amqp.Attach) { a.RcvSettleMode = amqp.ReceiverSecond })
	if snd.remote.RcvSettleMode != amqp.ReceiverSecond {
		unsupported(t, "rcv-settle-mode second")
	}
	snd.waitCredit()
	d := snd.delivery()
	d.RcvSettleMode = amqp.Some(amqp.ReceiverFirst)
	snd.transfer(d, text("message"))
	rcv.accept(rcv.receive())
	snd.wantAccepted(d.DeliveryID.Value)
}

// 2.7.5: only the sender may send a transfer.
func TestS2_7_5_TransferFromAReceiver(t *testing.T) {
	s := newSession(t)
	rcv := s.receiver(freshAddress(), 1)
	rcv.transfer(&amqp.Transfer{Handle: rcv.handle, DeliveryID: amqp.Some(uint32(0)),
		DeliveryTag: []byte("t"), MessageFormat: amqp.Some(uint32(0))}, text("message"))
	s.wantRefusal()
}

// 2.7.5, 2.5.4: a transfer with a mistyped field ends the session or the link.
func TestS2_7_5_BadTransfer(t *testing.T) {
	for name, fields := range map[string][]enc{
		"no fields":     {},
		"null handle":   {null, uint1(0), bin8("t"), uint1(0)},
		"ulong handle":  {ulong1(5), uint1(0), bin8("t"), uint1(0)},
		"string tag":    {uint1(5), uint1(0), str8("t"), uint1(0)},
		"ulong id":      {uint1(5), ulong1(0), bin8("t"), uint1(0)},
		"ubyte more":    {uint1(5), uint1(0), bin8("t"), uint1(0), no, ubyte(1)},
		"settle mode 9": {uint1(5), uint1(0), bin8("t"), uint1(0), no, no, ubyte(9)},
		"string state":  {uint1(5), uint1(0), bin8("t"), uint1(0), no, no, null, str8("accepted")},
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			snd := s.attach(amqp.RoleSender, freshAddress(), func(a *amqp.Attach) { a.Handle = 5 })
			snd.waitCredit()
			s.raw(composite(0x14, fields...), text("message"))
			s.wantRefusal(amqp.ErrCondInvalidField, amqp.ErrCondDecodeError)
		})
	}
}

// 1.2, 1.3.1: the target accepts every encoding of a transfer.
func TestS2_7_5_EncodingsOfTransfer(t *testing.T) {
	for name, body := range map[string][]byte{
		"least": composite(0x14, uint1(5), enc{0x43}, bin8("t"), enc{0x43}),
		"wide": described(ulong8(0x14),
			list32(uint4(5), uint4(0), bin32("t"), uint4(0), enc{0x56, 0}, enc{0x56, 0}, ubyte(0))),
		"symbolic descriptor": described(sym8("amqp:transfer:list"), list8(uint1(5), uint1(0), bin8("t"), uint1(0))),
		"nulls to the end":    composite(0x14, uint1(5), uint1(0), bin8("t"), uint1(0), null, null, null, null, null, null, null),
		"everything": composite(0x14, uint1(5), uint1(0), bin8("t"), uint1(0), no, no,
			ubyte(0), described(ulong1(0x23), list8(uint1(0), ulong1(0))), no, no, yes),
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			address := freshAddress()
			rcv := s.receiver(address, 1)
			snd := s.attach(amqp.RoleSender, address, func(a *amqp.Attach) { a.Handle = 55 })
			snd.waitCredit()
			body := bytes.Replace(bytes.Replace(body, uint1(5), uint1(55), 1), uint4(5), uint4(55), 1)
			s.raw(body, text("message"))
			if g := rcv.receive(); !sameText(g.payload, text("message")) {
				t.Fatalf("got %x", g.payload)
			} else {
				rcv.accept(g)
			}
			snd.wantAccepted(0)
		})
	}
}
