package endpoint

// Delivery-ids, transfer-ids and delivery-counts are 32-bit serial numbers that wrap around (2.8.10, RFC 1982).

// serialLess reports whether a precedes b.
func serialLess(a, b uint32) bool { return int32(a-b) < 0 }

// serialDistance returns b-a if a precedes b, and 0 otherwise.
func serialDistance(a, b uint32) uint32 {
	if serialLess(a, b) {
		return b - a
	}
	return 0
}
