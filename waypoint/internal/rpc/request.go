package rpc

import (
	"math"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/posthouse/posthouse/router/common/model"
)

// This file has the constants and helpers for the fields of the requests in pb/meta_rpc.proto and pb/shard_rpc.proto.

// Values of pb.ReportDetachRequest.Event, in the order of the terminus expiry policies (AMQP 3.5.6).
const (
	EventLinkDetach      = "link-detach"
	EventSessionEnd      = "session-end"
	EventConnectionClose = "connection-close"
)

// UntilResumed is the duration or end time of a pause that lasts until an operator resumes delivery.
const UntilResumed = math.MaxInt64

const (
	// MaxPeekMessages bounds the messages of one pb.PeekRequest or pb.RequeueRequest.
	MaxPeekMessages = 100
	// MaxPeekBytes bounds the payload of a pb.PeekedMessage.
	MaxPeekBytes = 16 << 10
	// WholePeekBytes bounds all payloads in the response to a pb.PeekRequest with Whole.
	WholePeekBytes = 1 << 20
	// MaxDropGroups bounds the groups of a pb.ListDropsResponse.
	MaxDropGroups = 500
)

// Values of pb.PeekedMessage.State. They are visible to operators.
const (
	MessageWaiting  = "waiting"   // not delivered yet
	MessageInFlight = "in-flight" // delivered, or about to be
	MessageDelayed  = "delayed"   // waiting for its delivery delay or its redelivery delay
	MessageParked   = "parked"    // undeliverable to the current link, and waiting for another
	MessageMoving   = "moving"    // about to be dropped, dead-lettered or requeued
	MessageLocked   = "locked"    // a transaction that is being committed settles it
	MessageDropped  = "dropped"   // in the drop log
	MessageInDoubt  = "in-doubt"  // after a leader change, the consumer's node has not reported whether it has the message

	// Only a pb.Finding has these.
	MessageAcknowledged = "acknowledged"
	MessageNotForIt     = "not-for-it" // it was never in the subscription's backlog
	MessageUnknown      = "unknown"
	// MessageMaybeSuperseded is one state, because superseded messages are only counted.
	MessageMaybeSuperseded = "acknowledged-or-superseded"
)

// Limits decodes a limits field that is known to be valid: this process has encoded it, or the Hub or the decoder of a
// command or record has checked it.
func Limits(encoded []byte) model.Limits {
	limits, _ := model.DecodeLimits(encoded)
	return limits
}

// checkLimits decodes every singular bytes field in m whose name ends in "limits", and returns the first error. It
// descends into nested messages and lists of messages, but not into maps.
func checkLimits(m protoreflect.Message) (err error) {
	m.Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case f.IsMap():
		case f.IsList():
			for i := 0; f.Message() != nil && i < v.List().Len() && err == nil; i++ {
				err = checkLimits(v.List().Get(i).Message())
			}
		case f.Message() != nil:
			err = checkLimits(v.Message())
		case f.Kind() == protoreflect.BytesKind && strings.HasSuffix(string(f.Name()), "limits"):
			_, err = model.DecodeLimits(v.Bytes())
		}
		return err == nil
	})
	return err
}
