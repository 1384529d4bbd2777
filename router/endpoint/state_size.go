package endpoint

// A peer could use much of our memory by sending one large outcome, such as a rejection with a long error. A single outcome can
// apply to thousands of deliveries, as the state of a disposition range or as a link's default outcome, and is copied or encoded
// for each delivery. amqp.ShortenState therefore shortens an outcome whose footprint (its size in memory, in bytes) exceeds these
// limits.
const (
	// maxOutcomeFootprint limits an outcome that the Handler gets.
	maxOutcomeFootprint = 32 << 10
	// maxEchoFootprint limits the copy of the peer's outcome that we send back when we settle the delivery. The limit is low
	// because the copy stays in memory for as long as the peer does not read.
	maxEchoFootprint = 512
)
