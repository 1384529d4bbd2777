package leader

// AMQP error conditions (2.8.15, 2.8.18).
const (
	condStolen       = "amqp:link:stolen"
	condForced       = "amqp:link:detach-forced"
	condDeleted      = "amqp:resource-deleted"
	condLimit        = "amqp:resource-limit-exceeded"
	condNotFound     = "amqp:not-found"
	condUnauthorized = "amqp:unauthorized-access"
	condPrecondition = "amqp:precondition-failed"
	condInternal     = "amqp:internal-error"
)

// retryAfterMs is the delay that is suggested to a refused publisher.
const retryAfterMs = 1000
