//go:build e2e

package conformance

import (
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
)

// 3.5.3 filter: the sender's source lists only the filters in effect, so it omits unknown ones or refuses the link.
// Posthouse refuses. A null filter is valid and matches everything (3.5.8).
func TestS3_5_3_FiltersInPlace(t *testing.T) {
	for name, filter := range map[string]enc{
		"unknown filter":              map8(sym8("bogus"), described(sym8("test:bogus-filter:string"), str8("x"))),
		"null filter":                 map8(sym8("nothing"), null),
		"empty filter set":            map8(),
		"map32 with null and unknown": map32(sym32("nothing"), null, sym32("bogus"), described(ulong8(0x0000_7fff_0000_0009), list0)),
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			address := freshAddress()
			s.raw(composite(0x12, str8("filtered"), uint1(9), yes, null, null,
				composite(0x28, str8(address), null, null, null, null, null, null, filter), composite(0x29)))
			a, _ := want[*amqp.Attach](s.p)
			isUnknown := strings.Contains(name, "unknown")
			if a.Source == nil {
				d, _ := want[*amqp.Detach](s.p)
				if !isUnknown {
					t.Fatalf("refused: %v", d.Error)
				}
				s.p.checkCondition("detach", d.Error, ifPosthouse(amqp.ErrCondNotImplemented))
				return
			}
			if isUnknown && !foreign() {
				t.Fatal("the link is not refused")
			}
			if len(a.Source.Filter) > 0 || a.Source.Address != address {
				t.Fatalf("got source %+v", a.Source)
			}
		})
	}
}

// 3.5.3 dynamic, address: the response carries the address of a dynamically created node.
func TestS3_5_3_DynamicNode(t *testing.T) {
	for _, role := range []amqp.Role{amqp.RoleSender, amqp.RoleReceiver} {
		t.Run(role.String(), func(t *testing.T) {
			s := newSession(t)
			a := defaultAttach(role, unique("dynamic"), "")
			a.Source.Dynamic, a.Target.Dynamic = role == amqp.RoleReceiver, role == amqp.RoleSender
			s.write(a)
			response, _ := want[*amqp.Attach](s.p)
			address, dynamic := "", false
			switch {
			case role == amqp.RoleSender && response.Target != nil:
				address, dynamic = response.Target.Address, response.Target.Dynamic
			case role == amqp.RoleReceiver && response.Source != nil:
				address, dynamic = response.Source.Address, response.Source.Dynamic
			default: // 2.6.3: refused
				d, _ := want[*amqp.Detach](s.p)
				s.p.checkCondition("detach", d.Error, nil)
				return
			}
			if address == "" || !dynamic {
				t.Fatalf("attached to address %q, dynamic=%t", address, dynamic)
			}
		})
	}
}

// 3.5.3, 3.5.4 dynamic: a request for a dynamic node must not have an address.
func TestS3_5_3_DynamicNodeWithAnAddress(t *testing.T) {
	for _, role := range []amqp.Role{amqp.RoleSender, amqp.RoleReceiver} {
		t.Run(role.String(), func(t *testing.T) {
			s := newSession(t)
			a := defaultAttach(role, unique("dynamic"), freshAddress())
			a.Source.Dynamic, a.Target.Dynamic = role == amqp.RoleReceiver, role == amqp.RoleSender
			s.write(a)
			s.wantRefusal(amqp.ErrCondInvalidField)
		})
	}
}

// 3.5.3 outcomes, distribution-mode: the sender's source lists only values that it supports.
func TestS3_5_3_OutcomesInForce(t *testing.T) {
	outcomes := []amqp.Symbol{"amqp:accepted:list", "amqp:rejected:list", "amqp:released:list", "amqp:modified:list"}
	for name, source := range map[string]enc{
		"unknown outcomes": composite(0x28, str8(freshAddress()), null, null, null, null,
			null, null, null, null, array8(enc{0xa3}, enc("\x0ctest:nothing"), enc("\x12amqp:accepted:list"))),
		"unknown distribution": composite(0x28, str8(freshAddress()), null, null, null, null, null, sym8("test:scatter")),
	} {
		t.Run(name, func(t *testing.T) {
			s := newSession(t)
			s.raw(composite(0x12, str8(unique("outcomes")), uint1(9), yes, null, null, source, composite(0x29)))
			a, _ := want[*amqp.Attach](s.p)
			if a.Source == nil { // refused
				d, _ := want[*amqp.Detach](s.p)
				s.p.checkCondition("detach", d.Error, nil)
				return
			}
			for _, o := range a.Source.Outcomes {
				if !slices.Contains(outcomes, o) {
					t.Errorf("3.5.3: unknown outcome %q", o)
				}
			}
			if m := a.Source.DistributionMode; m != "" && m != amqp.DistributionCopy && m != amqp.DistributionMove {
				t.Errorf("3.5.3: unknown distribution-mode %q", m)
			}
		})
	}
}

// recoverSource attaches the link by name with a null source (2.6.3), and returns the source that the target finds, or
// nil.
func (k *durableLink) recoverSource() *amqp.Source {
	k.p.t.Helper()
	s := connect(k.p.t, k.sameContainer).begin(nil)
	a := defaultAttach(amqp.RoleReceiver, k.name, "")
	a.Source = nil
	s.write(a)
	response, _ := want[*amqp.Attach](s.p)
	if response.Source == nil {
		d, _ := want[*amqp.Detach](s.p)
		s.p.checkCondition("detach", d.Error, nil)
		return nil
	}
	s.write(&amqp.Detach{Handle: a.Handle})
	want[*amqp.Detach](s.p)
	return response.Source
}

// 2.6.3, 3.5.6 never: a terminus that never expires can be recovered by its link name.
func TestS3_5_6_TerminusIsRecovered(t *testing.T) {
	for name, leave := range map[string]func(*durableLink){
		"detached":         func(k *durableLink) { k.detach(false) },
		"session ended":    func(k *durableLink) { k.s.end() },
		"connection ended": func(k *durableLink) { k.p.close() },
	} {
		t.Run(name, func(t *testing.T) {
			k := attachDurable(t, nil)
			leave(k)
			source := k.recoverSource()
			if source == nil {
				unsupported(t, "termini that outlive their links")
			}
			if source.Address != k.remote.Source.Address || source.ExpiryPolicy != amqp.ExpireNever ||
				source.Durable == amqp.DurabilityNone {
				t.Fatalf("recovered %+v, want %+v", source, k.remote.Source)
			}
		})
	}
}

// 2.6.6: closing a link deletes its terminus, whatever the expiry policy.
func TestS2_6_6_ClosedIsNotRecovered(t *testing.T) {
	deviation(t, "closing a link keeps its subscription, because many clients can end a link in no other way", "recovered", func(t testing.TB) {
		k := attachDurable(t, nil)
		k.detach(true)
		if source := k.recoverSource(); source != nil {
			t.Fatalf("recovered %+v", source)
		}
	})
}

// 3.5.6 link-detach, timeout 0: the terminus expires when the link detaches.
func TestS3_5_6_ExpiresWithTheLink(t *testing.T) {
	k := attachDurable(t, func(a *amqp.Attach) {
		a.Source.Durable, a.Source.ExpiryPolicy = amqp.DurabilityNone, amqp.ExpireLinkDetach
	})
	k.detach(false)
	if source := k.recoverSource(); source != nil {
		t.Fatalf("recovered %+v", source)
	}
}

// 2.6.1: a second attach of a durable link is either refused or steals the link.
func TestS2_6_1_DurableLinkInTwoConnections(t *testing.T) {
	k := attachDurable(t, nil)
	s := connect(t, k.sameContainer).begin(nil)
	a := defaultAttach(amqp.RoleReceiver, k.name, k.remote.Source.Address)
	a.Source.Durable, a.Source.ExpiryPolicy = amqp.DurabilityUnsettledState, amqp.ExpireNever
	s.write(a)
	response, _ := want[*amqp.Attach](s.p)
	if response.Source == nil {
		d, _ := want[*amqp.Detach](s.p)
		s.p.checkCondition("detach", d.Error, []amqp.Symbol{amqp.ErrCondResourceLocked, amqp.ErrCondNotAllowed, amqp.ErrCondIllegalState})
		return
	}
	d, _ := want[*amqp.Detach](k.p)
	if d.Handle != k.remoteHandle {
		t.Fatalf("got %+v", d)
	}
	k.p.checkCondition("detach", d.Error, []amqp.Symbol{amqp.ErrCondStolen})
}

// 2.7.3 unsettled, 2.6.3: the response to a resuming attach has an unsettled map, even if it is empty.
func TestS2_6_3_ResumedAttachHasUnsettledMap(t *testing.T) {
	deviation(t, noResumption, "an unsettled map in the response", func(t testing.TB) {
		k := attachDurable(t, nil)
		k.detach(false)
		s := k.s
		a := defaultAttach(amqp.RoleReceiver, k.name, k.remote.Source.Address)
		a.Handle = s.newHandle()
		a.Source.Durable, a.Source.ExpiryPolicy = amqp.DurabilityUnsettledState, amqp.ExpireNever
		a.Unsettled = []amqp.UnsettledDelivery{{Tag: []byte("stale tag"), State: amqp.Accepted{}}}
		s.write(a)
		l := s.attached(a)
		if l.remote.Unsettled == nil {
			unsupported(t, "an unsettled map in the response to a resuming attach")
		}
		for _, u := range l.remote.Unsettled {
			if string(u.Tag) == "stale tag" {
				t.Fatal("2.6.13: the target's unsettled map lists a delivery that it never saw")
			}
		}
		l.detach(true)
	})
}
