package endpoint

// One outcome can apply to thousands of deliveries, as the state of a range or as a link's default, and is copied or
// encoded for each. These limits on its footprint bound the product.
const (
	// maxOutcomeFootprint limits an outcome that the Handler gets.
	maxOutcomeFootprint = 32 << 10
	// maxEchoFootprint limits an outcome that is repeated to the peer, which is retained until the peer reads it.
	maxEchoFootprint = 512
)
