package store

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// FailoverTime is the longest interruption that one faulty node may cause (G8).
const FailoverTime = 10 * time.Second

// OutageWait says how long a publish waits for an outage (a lack of quorum, uplink, memory or disk) to end.
type OutageWait uint8

// The values are part of the protocol between edge and interior routers.
const (
	NoWait          OutageWait = iota // no extra wait; the store's usual timeouts apply
	WaitForFailover                   // the store's timeouts apply once the outage has lasted for FailoverTime
	WaitForRecovery                   // the outage never causes a rejection
)

// IsOutage reports whether a refusal is due to an outage: a lack of quorum, uplink, memory or disk. Such a refusal does not mean
// that the request is at fault. err may be nil.
func IsOutage(err *amqp.Error) bool {
	if err == nil {
		return false
	}
	switch err.Info["reason"] {
	case "no-quorum", "no-credit", "memory":
		return true
	case "disk":
		// A refusal for low disk space is an outage only if it names no subscription and no limit. Low disk space also lowers the
		// limits of individual backlogs and users, and a refusal at such a limit is an ordinary rejection.
		return err.Info["subscription"] == nil && err.Info["limit"] == nil
	}
	return false
}
