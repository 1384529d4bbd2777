package rpc

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Values of pb.Stall.Reason. A stall tells operators why a subscription's messages are not being delivered. In the comments
// below, Count, Limit, Seq, Size, Since, Until, Router and Detail are fields of pb.Stall. The reason strings appear in the admin
// API and in metrics.
const (
	StallPaused        = "paused"          // an operator has paused delivery until Until
	StallSuspended     = "suspended"       // a limit has suspended the subscription; Count messages were dropped while suspended
	StallRefusing      = "rejecting"       // publishes are rejected at a limit (Limit); Count is the backlog's size
	StallDropping      = "dropping"        // messages are being lost, or were in the last minute
	StallFull          = "full"            // the backlog's size (Count) is so near Limit that an average message does not fit
	StallPoison        = "poison"          // message Seq has failed Count times
	StallEmpty         = "empty"           // there is nothing to deliver
	StallNoMessagesYet = "no-messages-yet" // no message has ever matched; the selector recently rejected Count messages
	StallNoConsumer    = "no-consumer"     // no consumer is attached
	StallConsumerBusy  = "consumer-busy"   // the consumer grants no credit; Count messages are unacknowledged, the oldest is Seq
	// StallUnacked means that the subscription waits for acknowledgments: either no other message can be sent, or max-in-flight
	// (Limit) is reached. Count messages are in flight, of which Seq is the oldest.
	StallUnacked = "unacknowledged"
	// StallHeld means that Count messages wait behind failing messages. The first failing message, Seq, has been failing since
	// Since. Limit holds the number of blocked message groups, or 0 if the whole subscription is ordered.
	StallHeld = "held"
	// StallMemory means that the subscription uses its whole share (Size bytes) of the leader's memory for dispatching, and
	// cannot read further ahead in the backlog. Count messages that were read are still waiting.
	StallMemory = "memory"
	StallParked = "parked" // Count messages are undeliverable to the active consumers
	// StallTooLarge means that Count messages exceed a receiver's max-message-size (Limit). The oldest, Seq, has Size bytes.
	StallTooLarge       = "too-large"
	StallUnselected     = "unselected"      // no consumer's selector matches Count messages; the oldest is Seq
	StallReserved       = "reserved"        // Count messages wait for particular consumers (see Detail); the oldest is Seq
	StallAwaitingRouter = "awaiting-router" // a router has not yet reported its unacknowledged deliveries to a new leader
	StallSlowReader     = "slow-reader"     // the delivery buffer of the consumer's node is full
	StallSlowConsumer   = "slow-consumer"   // a consumer at Router holds Count messages, and has not acknowledged Seq since Since
	StallDeadLetters    = "dead-letters"    // the dead-letter address has refused Count messages since Since, because of Detail
	StallBackoff        = "backoff"         // Count messages wait for their redelivery delay; the next, Seq, is due at Until
	StallDelayed        = "delayed"         // Count messages have a delivery delay; the next, Seq, is due at Until
	StallTransaction    = "transaction"     // transactions have locked Count messages; the oldest, Seq, waits for shard Detail since Since
	StallNoQuorum       = "no-quorum"       // the shard or meta has no leader
	StallDisk           = "disk"            // disk space is low, so the backlog may not grow
	StallNotQueue       = "not-a-queue"     // the policy no longer allows a queue at the address
)

// Values of pb.Stall.Detail.
const (
	DetailGroup    = "group"    // StallReserved: the messages wait for the consumer that owns their message group
	DetailSelector = "selector" // StallReserved: the consumers whose selectors match have no credit, or are at max-in-flight
	DetailStandby  = "standby"  // StallUnselected and StallParked: there are also standby consumers
	DetailPartial  = "partial"  // StallUnacked: other messages are delayed or parked
	DetailSuspects = "suspects" // StallUnacked: messages that may have crashed a consumer are retried one at a time
	DetailHandover = "handover" // StallUnacked: the new active consumer waits until the previous one's deliveries are settled
	DetailOverdue  = "overdue"  // StallConsumerBusy: the router withholds credit after an ack-timeout
	// StallDelayed: the wall clock has jumped, and the cluster has not yet confirmed the new time. Count also includes the
	// messages that have expired only if the new time is right.
	DetailClock = "clock"
)

// StallReasons lists the reasons that a shard leader can report.
var StallReasons = []string{
	StallPaused, StallSuspended, StallPoison, StallEmpty, StallNoMessagesYet, StallNoConsumer, StallConsumerBusy, StallUnacked, StallHeld, StallMemory,
	StallParked, StallTooLarge, StallAwaitingRouter, StallSlowReader, StallRefusing, StallDeadLetters, StallBackoff, StallDelayed,
	StallTransaction,
	StallUnselected, StallReserved, StallSlowConsumer, StallDropping, StallFull,
}

// IsLimitStall reports whether reason means that a backlog is at a limit. A subscription has at most one such stall. That stall
// comes first among the subscription's stalls, and its Detail is the name of the limit's model.Cause.
func IsLimitStall(reason string) bool {
	return reason == StallSuspended || reason == StallRefusing || reason == StallDropping || reason == StallFull
}

// IsFailureStall reports whether s is a StallDropping for messages that have failed or expired. That is the only limit stall whose
// Detail names no limit of the backlog.
func IsFailureStall(s *pb.Stall) bool {
	causes := []string{model.CauseRejected.String(), model.CauseMaxDeliveries.String(), model.CauseExpired.String()}
	return s.Reason == StallDropping && slices.Contains(causes, s.Detail)
}

// ReachedLimit returns the name of the limit that a backlog with these stalls has reached, or "".
func ReachedLimit(stalls []*pb.Stall) string {
	if len(stalls) == 0 || !IsLimitStall(stalls[0].Reason) || IsFailureStall(stalls[0]) {
		return ""
	}
	return stalls[0].Detail
}

// IsPaused reports whether an operator has paused a cursor. stats may be nil.
func IsPaused(stats *pb.CursorStats) bool {
	return slices.ContainsFunc(stats.GetStalls(), func(stall *pb.Stall) bool { return stall.Reason == StallPaused })
}
