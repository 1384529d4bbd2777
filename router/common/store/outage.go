package store

import (
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// FailoverTime is the longest interruption that one faulty node may cause (G8).
const FailoverTime = 10 * time.Second

// OutageWait says how long a publish waits for an outage to end; see IsOutage.
type OutageWait uint8

// The values are part of the protocol between edge and interior routers.
const (
	NoWait          OutageWait = iota // the store's own timeouts apply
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
		// Low disk space also lowers the limits of individual backlogs and users. A refusal at such a limit is an ordinary
		// rejection, and not an outage.
		return err.Info["subscription"] == nil && err.Info["limit"] == nil
	}
	return false
}
