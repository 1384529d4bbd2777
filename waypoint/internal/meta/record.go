package meta

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// The meta group stores one protobuf record per key:
//
//	H                     pb.MetaHeaderRecord
//	P                     pb.MetaPolicyRecord
//	A                     pb.MetaAuthRecord
//	E                     pb.MetaEditsRecord
//	L                     pb.MetaSlotsRecord
//	S id                  pb.MetaSubscriptionRecord
//	C address             pb.MetaInterestRecord
//	T address             pb.MetaTombstoneRecord
//	X name                pb.MetaExchangeRecord
//	R incarnation name    pb.MetaRouterRecord
//
// Numbers are big-endian uint64. The prefixes are part of the format and must never be reused. Unlike a shard's prefixes, meta's
// are capitals, so that a dump of the wrong group is obvious. Keys that start with a zero byte belong to package storage.
const (
	prefixHeader       = 'H'
	prefixPolicy       = 'P'
	prefixAuth         = 'A'
	prefixEdits        = 'E'
	prefixSlots        = 'L'
	prefixSubscription = 'S'
	prefixInterest     = 'C'
	prefixTombstone    = 'T'
	prefixExchange     = 'X'
	prefixRouter       = 'R'
)

func subscriptionKey(id uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte{prefixSubscription}, id)
}

func interestKey(address string) []byte { return append([]byte{prefixInterest}, address...) }

func tombstoneKey(address string) []byte { return append([]byte{prefixTombstone}, address...) }

func exchangeKey(name string) []byte { return append([]byte{prefixExchange}, name...) }

func routerKey(id routerID) []byte {
	return append(binary.BigEndian.AppendUint64([]byte{prefixRouter}, id.Incarnation), id.Router...)
}

// encodeRecord encodes a record. No record has a map field, so equal records have equal encodings.
func encodeRecord(record pb.Versioned) []byte {
	b, err := proto.Marshal(record)
	if err != nil {
		// Only invalid UTF-8 fails, and every string in the state has come from a decoded command or record.
		panic("meta: encode record: " + err.Error())
	}
	return b
}

// loadRecord validates a stored record and adds it to the state, but not to the indexes.
func (m *Machine) loadRecord(key, value []byte) error {
	// wantKey is the key that the record must be stored under. For a singleton record, the key is the prefix alone.
	wantKey := key[:1]
	var err error
	switch key[0] {
	case prefixHeader:
		err = unmarshal(value, m.header)
	case prefixPolicy:
		var record pb.MetaPolicyRecord
		if err = unmarshal(value, &record); err == nil {
			m.encodedPolicy = record.Policy
			m.policy, err = model.DecodePolicy(record.Policy)
		}
	case prefixAuth:
		var record pb.MetaAuthRecord
		if err = unmarshal(value, &record); err == nil {
			m.encodedAuth = record.State
			m.auth, err = auth.Decode(record.State)
		}
	case prefixEdits:
		var record pb.MetaEditsRecord
		if err = unmarshal(value, &record); err == nil {
			m.edits = record.Ids
		}
	case prefixSlots:
		var record pb.MetaSlotsRecord
		if err = unmarshal(value, &record); err == nil {
			copy(m.slots[:], record.Slots)
			err = validateSlots(record.Slots)
		}
	case prefixSubscription:
		var s *Subscription
		if s, err = decodeSubscription(value); err == nil {
			m.subs[s.ID] = s
			wantKey = subscriptionKey(s.ID)
		}
	case prefixInterest:
		record := new(pb.MetaInterestRecord)
		if err = unmarshal(value, record); err == nil {
			m.interests[string(key[1:])] = record
			wantKey = key
			err = validateInterest(record)
		}
	case prefixTombstone:
		record := new(pb.MetaTombstoneRecord)
		if err = unmarshal(value, record); err == nil {
			m.tombstones[string(key[1:])] = record
			wantKey = key
		}
	case prefixExchange:
		record := new(pb.MetaExchangeRecord)
		if err = unmarshal(value, record); err == nil {
			m.exchanges[string(key[1:])] = record
			wantKey = key
		}
	case prefixRouter:
		record := new(pb.MetaRouterRecord)
		if err = unmarshal(value, record); err == nil {
			m.routers[routerOf(record)] = record
			wantKey = routerKey(routerOf(record))
		}
	default:
		return errors.New("unknown kind of key")
	}
	if err == nil && !bytes.Equal(key, wantKey) {
		return fmt.Errorf("the record belongs under key %q", wantKey)
	}
	return err
}

func validateInterest(r *pb.MetaInterestRecord) error {
	if r.Count == 0 || r.Queues > r.Count || (r.Queues == 0) != (r.QueueSince == 0) {
		return fmt.Errorf("inconsistent interest: %v", r)
	}
	return nil
}

// record converts s to the stored form. In memory, Subscription is used instead of the protobuf record, because the controller
// needs limits that are comparable, routers that can be map keys, and a struct that is cheap to copy on every change.
func (s *Subscription) record() *pb.MetaSubscriptionRecord {
	r := &pb.MetaSubscriptionRecord{
		MinVersion: pb.BaseVersion,
		Id:         s.ID, Identity: s.Identity, Address: s.Address, Selector: s.Selector, Terminus: s.Terminus,
		OperatorLimits: s.OperatorLimits.Encode(), ClientLimits: s.ClientLimits.Encode(), Limits: s.Limits.Encode(),
		LimitsVersion: s.LimitsVersion, ShardLimitsVersion: s.ShardLimitsVersion,
		State: uint32(s.State), HasInterest: s.HasInterest, Epoch: s.Epoch, ActivatedIndex: s.ActivatedIndex, Retiring: s.Retiring,
		Gen: s.Gen, Router: s.LinkRouter.Router, Incarnation: s.LinkRouter.Incarnation,
		DetachedAt: s.DetachedAt, DetachEvent: uint32(s.DetachEvent), FirstDetachedAt: s.FirstDetachedAt,
		CreatedAt: s.CreatedAt, CreatedBy: s.CreatedBy, Creator: s.Creator, Start: s.Start, Replaces: s.Replaces, Reason: s.Reason,
		AckedLoss: s.AckedLoss.Proto(), DeletedAt: s.Deletion.At, DeletedUntil: s.Deletion.Until,
		Revision: s.Revision, Pending: s.Pending,
	}
	if s.Identity.Bound || s.Identity.Claim != nil {
		r.MinVersion = storage.ExchangesLevel
	}
	if s.Terminus.GetEndRequested() || s.Revision.GetWasHandedOver() {
		r.MinVersion = storage.SafeDefaultsLevel
	}
	for _, l := range s.Losses {
		r.Losses = append(r.Losses, &pb.MetaRouterLoss{Router: l.Router, Incarnation: l.Incarnation, Known: l.Known, AtMost: l.AtMost})
	}
	return r
}

func decodeSubscription(b []byte) (*Subscription, error) {
	r := new(pb.MetaSubscriptionRecord)
	if err := unmarshal(b, r); err != nil {
		return nil, err
	}
	if err := errors.Join(validateIdentity(r.Identity), validateLimits(r.OperatorLimits, r.ClientLimits, r.Limits)); err != nil {
		return nil, err
	}
	if r.State < uint32(Creating) || r.State > uint32(Deleted) {
		return nil, fmt.Errorf("unknown state %d", r.State)
	}
	s := &Subscription{
		ID: r.Id, Identity: r.Identity, Address: r.Address, Selector: r.Selector, Terminus: r.Terminus,
		OperatorLimits: rpc.Limits(r.OperatorLimits), ClientLimits: rpc.Limits(r.ClientLimits), Limits: rpc.Limits(r.Limits),
		LimitsVersion: r.LimitsVersion, ShardLimitsVersion: r.ShardLimitsVersion,
		State: State(r.State), HasInterest: r.HasInterest, Epoch: r.Epoch, ActivatedIndex: r.ActivatedIndex, Retiring: r.Retiring,
		Gen: r.Gen, LinkRouter: routerOf(r),
		DetachedAt: r.DetachedAt, DetachEvent: detachEvent(r.DetachEvent), FirstDetachedAt: r.FirstDetachedAt,
		CreatedAt: r.CreatedAt, CreatedBy: r.CreatedBy, Creator: r.Creator, Start: r.Start, Replaces: r.Replaces, Reason: r.Reason,
		AckedLoss: rpc.PartitionLossFromProto(r.AckedLoss), Deletion: deletion{r.DeletedAt, r.DeletedUntil},
		Revision: r.Revision, Pending: r.Pending,
	}
	for _, l := range r.Losses {
		s.Losses = append(s.Losses, routerLoss{routerID: routerOf(l), Known: l.Known, AtMost: l.AtMost})
	}
	return s, nil
}
