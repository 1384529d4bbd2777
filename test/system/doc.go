// Package system tests the whole system at once: one random workload that uses every feature, random faults, and one checker.
//
// A run has five steps, which [Run] takes:
//
//  1. The seed chooses a subset of the features and of the faults (features.go), and a plan: users, addresses, and
//     subscriptions and queues with small limits (plan.go).
//  2. Publishers, consumers, requesters and operators work, while the nemesis injects faults. They record what they send
//     and see in a history (history.go), and judge nothing. The faults pause for a calm minute, in which few exceptions apply.
//     Meanwhile, probes use further backlogs one step at a time (probe.go).
//  3. The faults end. Every backlog must drain.
//  4. The operator redelivers all dropped messages that were kept. So a message that is still missing needs a reason of its
//     own. Comparing only counts would let one loss hide behind any drop, and could not name the message.
//  5. The checker compares the history with the guarantees (check.go), and the probes with a reference model
//     (probe_model.go). Each case that it lets pass has a name and a source (exceptions.go).
//
// The workload reaches the nodes only through [System]. This package's test implements that in one process and in virtual
// time, and test/e2e/system implements it with real processes.
//
// A seed fixes the plan and the distributions, but not the scheduling of goroutines. To repeat a failure, run its seed
// several times. CONTRIBUTING.md says how a feature joins the workload and the checker.
package system
