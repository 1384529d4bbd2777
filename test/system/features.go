package system

import (
	"math/rand/v2"
	"slices"
	"time"
)

// feature is something that a run may use. Topics, durable subscriptions and logins are in every run.
type feature string

const (
	queues           feature = "queues"
	sharing          feature = "sharing" // shared subscriptions, and the single active consumer
	patterns         feature = "patterns"
	selectors        feature = "selectors"
	limits           feature = "limits" // with all overflow modes
	expiry           feature = "expiry"
	delays           feature = "delays"
	groups           feature = "groups"
	priority         feature = "priority"
	lastValue        feature = "last-value"
	deduplication    feature = "deduplication"
	transactions     feature = "transactions"
	largeMessages    feature = "large-messages"
	deadLetters      feature = "dead-letters"
	redelivery       feature = "redelivery" // of dropped messages, and purges that keep them
	lateCreation     feature = "late-creation"
	edits            feature = "edits"
	seeks            feature = "seeks"
	undelete         feature = "undelete"
	requests         feature = "requests"
	directTraffic    feature = "direct" // non-durable subscribers
	forwarding       feature = "forwarding"
	promptRejection  feature = "prompt-rejection" // publishers with posthouse:outage=reject
	permissions      feature = "permissions"
	policyChanges    feature = "policy"
	membership       feature = "membership"
	slowHandlers     feature = "slow-handlers"
	failingHandlers  feature = "failing-handlers"
	crashingHandlers feature = "crashing-handlers"
	exchanges        feature = "exchanges" // with bound queues
	exclusiveQueues  feature = "exclusive-queues"
	runs             feature = "runs"              // bursts of presettled, direct messages
	oversized        feature = "oversized"         // messages that are larger than a max-bytes
	resends          feature = "resends"           // of messages that were accepted
	confirmations    feature = "confirmations"     // consumers with the receiver settle mode second
	fullDeadLetters  feature = "full-dead-letters" // dead-letter queues with a small limit
	typedSelectors   feature = "typed-selectors"   // with selectors: they also test a UUID, a char and a float
	wholeRuns        feature = "whole-runs"        // with runs: no subscriber makes the routers split them
	strays           feature = "strays"            // messages to addresses that nothing uses
	floods           feature = "floods"            // of temporary queues
	standardSources  feature = "standard-sources"  // consumers that use none of Posthouse's link properties and capabilities
	crowds           feature = "crowds"            // of absent subscribers beside a probe, so that its drops are postponed
)

var allFeatures = []feature{
	queues, sharing, patterns, selectors, limits, expiry, delays, groups, priority, lastValue, deduplication, transactions,
	largeMessages, deadLetters, redelivery, lateCreation, edits, seeks, undelete, requests, directTraffic, forwarding,
	promptRejection, permissions, policyChanges, membership, slowHandlers, failingHandlers, crashingHandlers,
	exchanges, exclusiveQueues, runs, oversized, resends, confirmations, fullDeadLetters, wholeRuns, strays, floods, typedSelectors,
	standardSources, crowds,
}

// levelThreeFeatures need feature level 3, or a fix that was released with it.
var levelThreeFeatures = []feature{strays, floods, typedSelectors, standardSources}

// random is a generator for one goroutine.
type random struct{ *rand.Rand }

// fork returns an independent generator for another goroutine.
func (r random) fork() random { return random{rand.New(rand.NewPCG(r.Uint64(), r.Uint64()))} }

// chance returns true in the given percentage of calls.
func (r random) chance(percent float64) bool { return r.Float64()*100 < percent }

// between returns a whole number of milliseconds in [low, high).
func (r random) between(low, high time.Duration) time.Duration {
	return (low + time.Duration(r.Int64N(int64(high-low)))).Truncate(time.Millisecond)
}

func pick[T any](r random, choices []T) T { return choices[r.IntN(len(choices))] }

func oneOf[T any](r random, choices ...T) T { return pick(r, choices) }

// subset returns each of the choices with the given percentage.
//
// A run with everything on is a poor test: some feature then excuses almost any loss, and a rare pair gets a small share of
// the work.
func subset[T any](r random, choices []T, percent float64) []T {
	return slices.DeleteFunc(slices.Clone(choices), func(T) bool { return !r.chance(percent) })
}
