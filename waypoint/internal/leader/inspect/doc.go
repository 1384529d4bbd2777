// Package inspect answers the read-only questions of operators and queue browsers about a subscription: its statistics, its
// messages, why it is stalled, and how its backlog changes over time. The answers come from the shard's state machine.
//
// The package changes no state and knows nothing of consumers' links, so its functions may be called from any goroutine, not only
// from the leader's event loop. The caller is responsible for confirming that the replica is still the leader.
//
// # Terms
//
// The Terms of package leader define epoch, loop, seq, record, feed, totals, tail, settled, floor and suspended. Package shard
// defines drop extent and elapsed time.
//
//   - stall: a reason why messages do not flow to a subscription's consumers or from its publishers (pb.Stall).
//   - rejecting: a subscription with the overflow mode reject has no room, so publishes are refused (Admission).
//   - peek, browse: both read a backlog without consuming it. A peek serves an operator, and a browse serves a client's queue
//     browser, which sees no expired or delayed messages.
//   - page: what one response covers. The next request continues where the page has ended.
//   - sample: a subscription's counters or backlog size at one moment.
//   - forecast: a backlog's recent rates, and the time until the backlog reaches a limit at these rates (Rates.Forecast).
//   - History: the samples of backlog sizes, for charts. Elsewhere, a history means the messages retained for replay.
package inspect
