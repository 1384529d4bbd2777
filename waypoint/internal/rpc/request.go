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
	// MaxPeekMessages is the maximum number of messages for a pb.PeekRequest without Whole.
	MaxPeekMessages = 100
	// MaxPeekBytes is the length to which the payload of a pb.PeekedMessage is truncated, unless pb.PeekRequest.Whole is set.
	MaxPeekBytes = 16 << 10
	// WholePeekBytes bounds the total size of the payloads in the response to a pb.PeekRequest that asks for untruncated payloads
	// (Whole).
	WholePeekBytes = 1 << 20
	// MaxDropGroups is the maximum number of groups of dropped messages in a pb.ListDropsResponse.
	MaxDropGroups = 500
)

// Values of pb.PeekedMessage.State. Operators see these strings.
const (
	MessageWaiting  = "waiting"   // not delivered yet
	MessageInFlight = "in-flight" // delivered, or about to be
	MessageDelayed  = "delayed"   // waiting for its delivery delay or its redelivery delay
	MessageParked   = "parked"    // undeliverable to the active consumers, and waiting for another consumer
	MessageMoving   = "moving"    // about to be dropped, dead-lettered or requeued
	MessageLocked   = "locked"    // settled by a transaction that is being committed
	MessageDropped  = "dropped"   // in the drop log
	MessageInDoubt  = "in-doubt"  // After a failover, the consumer's node has not yet reported whether it holds the message.

	// The following states occur only in a pb.Finding, the result of searching for a message.
	MessageAcknowledged = "acknowledged"
	MessageNotForIt     = "not-for-it" // the message was never in the subscription's backlog
	MessageUnknown      = "unknown"
	// MessageMaybeSuperseded means that the message was either acknowledged or superseded (replaced by a newer message). The
	// shard cannot tell which, because it keeps only a count of the superseded messages.
	MessageMaybeSuperseded = "acknowledged-or-superseded"
)

// Limits decodes a protobuf field that holds encoded model.Limits, and ignores errors. The field must be known to be valid:
// either encoded by this process, or checked by the Hub or by the decoder of a command or record.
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
