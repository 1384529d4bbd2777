// Package ledger verifies delivery guarantees. Publishers record what they sent and its outcome in a Ledger, and
// subscribers record what they received. Verify then reports lost, duplicated and reordered messages.
//
// A message is lost if it was accepted but neither delivered nor covered by a gap that the test expects and the
// subscriber was notified of. The package does not depend on AMQP, processes or clusters.
package ledger
