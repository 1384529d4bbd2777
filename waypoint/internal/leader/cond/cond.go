// Package cond names the error conditions with which the leader refuses publishes, links and requests.
package cond

// AMQP error conditions (2.8.15, 2.8.18).
const (
	Stolen       = "amqp:link:stolen"
	Forced       = "amqp:link:detach-forced"
	Deleted      = "amqp:resource-deleted"
	Limit        = "amqp:resource-limit-exceeded"
	NotFound     = "amqp:not-found"
	Unauthorized = "amqp:unauthorized-access"
	Precondition = "amqp:precondition-failed"
	Internal     = "amqp:internal-error"
)

// RetryAfterMs is the delay that is suggested to a refused publisher.
const RetryAfterMs = 1000
