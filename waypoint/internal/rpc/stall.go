package rpc

import (
	"slices"

	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Values of pb.Stall.Reason, with the fields that each one uses. They appear in the admin API and in metrics.
const (
	StallPaused         = "paused"          // an operator has paused delivery until Until
	StallSuspended      = "suspended"       // a limit has suspended the subscription, which has dropped Count messages since
	StallRefusing       = "rejecting"       // the backlog uses Count of Limit, so publishes are rejected
	StallDropping       = "dropping"        // a limit is dropping messages, or has done so in the last minute
	StallFull           = "full"            // the backlog uses Count of Limit, and has no room for a message of average size
	StallPoison         = "poison"          // message Seq has failed Count times
	StallEmpty          = "empty"           // there is nothing to deliver
	StallNoMessagesYet  = "no-messages-yet" // no message has ever matched; the selector has recently rejected Count
	StallNoConsumer     = "no-consumer"     // no consumer is attached
	StallConsumerBusy   = "consumer-busy"   // the consumer grants no credit; Count messages are unacknowledged, the oldest is Seq
	StallUnacked        = "unacknowledged"  // Count messages are in flight, the oldest is Seq; that is all, or max-in-flight (Limit)
	StallHeld           = "held"            // Count messages wait behind failing ones, in Limit groups (0: in order); the first, Seq, since Since
	StallMemory         = "memory"          // the subscription has its share, Size bytes, of the dispatch budget; Count messages are passed over
	StallParked         = "parked"          // Count messages are undeliverable to this link
	StallTooLarge       = "too-large"       // Count messages exceed a max-message-size: the oldest, Seq, has Size > Limit
	StallUnselected     = "unselected"      // Count messages, the oldest is Seq, match no consumer's selector
	StallReserved       = "reserved"        // Count messages, the oldest is Seq, wait for certain consumers (Detail)
	StallAwaitingRouter = "awaiting-router" // a router has not yet reported its unacknowledged deliveries to a new leader
	StallSlowReader     = "slow-reader"     // the delivery buffer of the consumer's node is full
	StallSlowConsumer   = "slow-consumer"   // a consumer at Router holds Count messages, and Seq has been its oldest since Since
	StallDeadLetters    = "dead-letters"    // the dead-letter address has refused Count messages since Since, because of Detail
	StallBackoff        = "backoff"         // Count messages wait for their redelivery delay: the next, Seq, until Until
	StallDelayed        = "delayed"         // Count messages are delayed: the next, Seq, until Until
	StallTransaction    = "transaction"     // transactions have locked Count messages; the oldest, Seq, waits for shard Detail since Since
	StallNoQuorum       = "no-quorum"       // the shard or meta has no leader
	StallDisk           = "disk"            // the disks are short, so the backlog may not grow
	StallNotQueue       = "not-a-queue"     // the policy no longer allows a queue at the address
)

// Values of pb.Stall.Detail.
const (
	DetailGroup    = "group"    // StallReserved: for the consumer that has their message group
	DetailSelector = "selector" // StallReserved: for the consumers that have neither passed over nor refused them
	DetailStandby  = "standby"  // StallUnselected and StallParked: other consumers stand by
	DetailPartial  = "partial"  // StallUnacked: other messages are delayed or parked
	DetailSuspects = "suspects" // StallUnacked: the messages of lost links go out one at a time
	DetailHandover = "handover" // StallUnacked: the active consumer waits for the deliveries of its predecessor
	DetailOverdue  = "overdue"  // StallConsumerBusy: the router withholds credit after an ack-timeout
	DetailClock    = "clock"    // StallDelayed: a clock jump is pending, so Count includes the messages that it would expire
)

// StallReasons lists the reasons that a shard leader can report.
var StallReasons = []string{
	StallPaused, StallSuspended, StallPoison, StallEmpty, StallNoMessagesYet, StallNoConsumer, StallConsumerBusy, StallUnacked, StallHeld, StallMemory,
	StallParked, StallTooLarge, StallAwaitingRouter, StallSlowReader, StallRefusing, StallDeadLetters, StallBackoff, StallDelayed,
	StallTransaction,
	StallUnselected, StallReserved, StallSlowConsumer, StallDropping, StallFull,
}

// IsLimitStall reports whether a reason says that a backlog is at a limit. A subscription has at most one such stall.
// That stall comes first, and its Detail is the name of the limit's model.Cause.
func IsLimitStall(reason string) bool {
	return reason == StallSuspended || reason == StallRefusing || reason == StallDropping || reason == StallFull
}

// ReachedLimit returns the name of the limit that a backlog with these stalls has reached, or "".
func ReachedLimit(stalls []*pb.Stall) string {
	if len(stalls) == 0 || !IsLimitStall(stalls[0].Reason) {
		return ""
	}
	return stalls[0].Detail
}

// IsPaused reports whether an operator has paused a cursor. stats may be nil.
func IsPaused(stats *pb.CursorStats) bool {
	return slices.ContainsFunc(stats.GetStalls(), func(stall *pb.Stall) bool { return stall.Reason == StallPaused })
}
