package meta

import (
	"errors"
	"fmt"

	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// commandVersion is the version of commands that this program writes. A replica that meets a newer one stops: to
// leave it out would make it another than the others.
const commandVersion = 1

// maxOps bounds the operations of one command, so that ids have a place for each.
const maxOps = maxCreatesPerEntry

var (
	errCommand = errors.New("command makes no sense")
	// ErrNewer means that a newer version of the program wrote the command.
	ErrNewer = errors.New("command is of a newer version")
)

// opKind says which operation follows. Numbers are part of the format and are never used again for something else.
type opKind uint8

const (
	kindSeed       opKind = 1
	kindPolicy     opKind = 2
	kindRegister   opKind = 8
	kindLost       opKind = 9
	kindForget     opKind = 10
	kindIsolated   opKind = 11
	kindCreate     opKind = 16
	kindCapture    opKind = 17
	kindActivate   opKind = 18
	kindAttach     opKind = 19
	kindLeave      opKind = 20
	kindLimits     opKind = 21
	kindLimitsKept opKind = 22
	kindExpire     opKind = 23
	kindRemove     opKind = 24
	kindUncapture  opKind = 25
	kindDelete     opKind = 26
	kindHeard      opKind = 27
	kindAttachKeep opKind = 28
	// kindCreate and kindLimits with the limits that came after the others: an older program must not take them for less.
	kindCreateMore opKind = 29
	kindLimitsMore opKind = 30
	kindPolicyFrom opKind = 31
	kindAdapt      opKind = 32
	kindCreateKept opKind = 40 // kindCreateMore of a kept address
	kindCreateSome opKind = 41 // kindCreateMore with a selector
	kindRetiring   opKind = 42
	kindShelve     opKind = 50
	kindReplace    opKind = 51
	kindUnshelve   opKind = 52
	kindDiscard    opKind = 53
)

// op is one operation of a command. Apply checks whether it still fits; one that does not is left out, on every replica
// alike, and its outcome says so.
type op interface {
	kind() opKind
	append(b []byte) []byte
	read(f *Fields)
	apply(a *applyContext) outcome
}

type (
	// seed is the first of all: policy and slots of a new cluster.
	seed struct {
		policy []byte // peer.Policy as JSON
		slots  Slots
	}
	setPolicy struct {
		policy []byte
		based  bool   // only in place of the policy of a version (kindPolicyFrom)
		base   string // that version
	}

	register struct{ holder routerID }
	lost     struct{ holder routerID }
	forget   struct{ holder routerID }
	isolated struct {
		holder     routerID
		period     uint64
		counts     []rpc.AddressCount
		other      uint64
		epoch      uint64
		incomplete bool
	}

	create struct {
		identity rpc.Identity
		address  string
		selector string
		terminus rpc.Terminus
		operator model.Limits
		client   model.Limits
		limits   model.Limits
		by       string
		replaces uint64
	}
	// capture counts a subscription, whose cursor has these limits by now, in the capture of its address.
	capture  struct{ id, limitsKept uint64 }
	activate struct{ id uint64 }
	attach   struct {
		id       uint64
		holder   routerID
		terminus rpc.Terminus
		keeps    bool // the terminus stays as it is: none is said (kindAttachKeep)
	}
	leave struct {
		id, gen uint64
		event   detachEvent
	}
	setLimits struct {
		id                       uint64
		operator, client, limits model.Limits
	}
	// adapt puts limits in force that the policy now gives for what was asked for.
	adapt struct {
		id     uint64
		limits model.Limits
	}
	limitsKept struct{ id, version uint64 }
	// expire removes a subscription that is past its time by this entry's clock.
	expire struct{ id uint64 }
	remove struct {
		id     uint64
		gen    uint64 // 0: any
		reason string
	}
	uncapture struct{ id uint64 }
	deleteSub struct{ id uint64 }
	// markRetiring sets Subscription.Retiring; capture clears it.
	markRetiring struct{ id uint64 }
	// heard says what a subscriber knows of what it has missed.
	heard struct {
		id     uint64
		missed rpc.PartitionLoss
	}
)

func newOp(k opKind) op {
	switch k {
	case kindSeed:
		return new(seed)
	case kindPolicy:
		return new(setPolicy)
	case kindRegister:
		return new(register)
	case kindLost:
		return new(lost)
	case kindForget:
		return new(forget)
	case kindIsolated:
		return new(isolated)
	case kindCreate, kindCreateMore, kindCreateSome:
		return new(create)
	case kindCreateKept:
		return &create{identity: rpc.Identity{Queue: true}}
	case kindCapture:
		return new(capture)
	case kindActivate:
		return new(activate)
	case kindAttach:
		return new(attach)
	case kindLeave:
		return new(leave)
	case kindLimits, kindLimitsMore:
		return new(setLimits)
	case kindLimitsKept:
		return new(limitsKept)
	case kindExpire:
		return new(expire)
	case kindRemove:
		return new(remove)
	case kindUncapture:
		return new(uncapture)
	case kindRetiring:
		return new(markRetiring)
	case kindDelete:
		return new(deleteSub)
	case kindHeard:
		return new(heard)
	case kindAttachKeep:
		return &attach{keeps: true}
	case kindPolicyFrom:
		return &setPolicy{based: true}
	case kindAdapt:
		return new(adapt)
	case kindShelve:
		return new(shelve)
	case kindReplace:
		return new(replace)
	case kindUnshelve:
		return new(unshelve)
	case kindDiscard:
		return new(discard)
	}
	return nil
}

// beginCommand appends what a command begins with. Operations follow.
func beginCommand(b []byte) []byte { return append(b, commandVersion) }

// appendOp appends an operation: its kind and its fields, with their length, so that an operation may grow.
func appendOp(b []byte, o op) []byte {
	b = append(b, byte(o.kind()))
	return AppendText(b, o.append(nil))
}

// parseCommand reads all operations. ErrNewer means that this program cannot know what the command says, errCommand that
// nobody can.
func parseCommand(b []byte) ([]op, error) {
	f := ReadFields(b)
	if v := f.Byte(); f.Err() == nil && v != commandVersion {
		return nil, fmt.Errorf("%w: %d, known is %d", ErrNewer, v, commandVersion)
	}
	var ops []op
	for f.Err() == nil && f.Len() > 0 {
		k := opKind(f.Byte())
		fields := ReadFields(f.Bytes())
		if f.Err() != nil {
			break
		}
		o := newOp(k)
		if o == nil {
			return nil, fmt.Errorf("%w: operation %d", ErrNewer, k)
		}
		if o.read(&fields); fields.Done() != nil {
			return nil, fmt.Errorf("%w: operation %d: %w", errCommand, k, fields.Err())
		}
		if ops = append(ops, o); len(ops) > maxOps {
			return nil, fmt.Errorf("%w: it has more than %d operations", errCommand, maxOps)
		}
	}
	if err := f.Err(); err != nil {
		return nil, fmt.Errorf("%w: %w", errCommand, err)
	}
	return ops, nil
}
