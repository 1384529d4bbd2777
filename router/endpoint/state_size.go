package endpoint

// A single outcome can apply to thousands of deliveries, as the state of a disposition range or as a link's default outcome, and
// is copied or encoded for each delivery. These limits on the outcome's footprint, in bytes, bound the total cost.
const (
	// maxOutcomeFootprint limits an outcome that the Handler gets.
	maxOutcomeFootprint = 32 << 10
	// maxEchoFootprint limits an outcome that is echoed back to the peer, because the echo stays in memory for as long as the
	// peer does not read.
	maxEchoFootprint = 512
)
