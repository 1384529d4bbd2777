package main

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
)

// benchCase is one row of the table.
type benchCase struct {
	name string
	size int    // bytes per message
	base string // the case that its ratios refer to
	run  func(e *environment) (result, error)

	boundBytes bool    // the case fails if it writes many more bytes per message than its base; see checkBytes
	maxCost    float64 // if positive, the case fails if an operation takes more than this many times as long as in its base
}

// environment is the state that all cases share.
type environment struct {
	t       testing.TB
	nodes   []*cluster.Node
	routers []*cluster.Node // a chain that starts at the first node
	dir     string
	scale   scale
	topic   int
}

// scale sets the size of the cases.
type scale struct {
	length  time.Duration // how long each case publishes
	backlog int           // messages to replay
	long    int           // messages in a long, unread backlog
	waiting int           // messages that wait in a queue, and good messages that pass them
	many    int           // subscriptions on one topic

	patternCost float64 // benchCase.maxCost of the wildcard cases
}

var (
	full = scale{length: 3 * time.Second, backlog: 100_000, long: 5_000_000, waiting: 90_000, many: 10_000, patternCost: maxPatternCost}
	// quick only checks that every case works.
	quick = scale{length: 200 * time.Millisecond, backlog: 2000, long: 10_000, waiting: 2000, many: 200}
)

// newTopic returns an unused address in a namespace of its own, so that the cases spread over the shards.
func (e *environment) newTopic() string {
	e.topic++
	return fmt.Sprintf("bench-%d", e.topic)
}

// timed calls op from n goroutines for the configured time, and counts the calls.
func (e *environment) timed(n int, op func(worker int) error) (result, error) {
	return e.load(n, false, op)
}

// timedEach is like timed, but also records the latency of each call.
func (e *environment) timedEach(n int, op func(worker int) error) (result, error) {
	return e.load(n, true, op)
}

func (e *environment) load(n int, each bool, op func(worker int) error) (result, error) {
	var wg sync.WaitGroup
	parts, errs := make([]result, n), make([]error, n)
	start := time.Now()
	for w := range n {
		wg.Go(func() {
			now := time.Now()
			for errs[w] == nil && now.Sub(start) < e.scale.length {
				start := now
				errs[w] = op(w)
				now = time.Now()
				if errs[w] != nil {
					return
				}
				parts[w].ops++
				if each {
					parts[w].each = append(parts[w].each, now.Sub(start))
				}
			}
		})
	}
	wg.Wait()
	r := result{took: time.Since(start)}
	for w := range n {
		if errs[w] != nil {
			return r, errs[w]
		}
		r.ops += parts[w].ops
		r.each = append(r.each, parts[w].each...)
	}
	return r, nil
}

func allCases(s scale) []benchCase {
	const fsyncs = "machine/fsync-4KiB"
	cases := []benchCase{
		{name: fsyncs, size: 4096, run: fsync},
		{name: "machine/loopback-roundtrip/128B", size: 128, run: loopback},
		{name: "machine/pebble-commit-unsynced/64KiB", size: 64 << 10, base: fsyncs, run: pebbleCommit(64<<10, false)},
		{name: "machine/pebble-commit-synced/64KiB", size: 64 << 10, base: fsyncs, run: pebbleCommit(64<<10, true)},
		{name: "storage/log-append/64KiB", size: 64 << 10, base: "machine/pebble-commit-synced/64KiB", run: logAppend(64 << 10)},
		{name: "direct/unsettled/1:1/window-1/128B", size: 128, base: "machine/loopback-roundtrip/128B", run: directOneByOne(128)},
	}
	for _, size := range []int{128, 1024} {
		for _, settled := range []bool{false, true} {
			mode := map[bool]string{false: "unsettled", true: "presettled"}[settled]
			for _, subs := range []int{1, 3} {
				name := fmt.Sprintf("direct/%s/1:%d/%dB", mode, subs, size)
				base := fmt.Sprintf("direct/%s/1:1/%dB", mode, size)
				cases = append(cases, benchCase{name: name, size: size, base: base, run: direct(size, subs, settled)})
			}
		}
	}
	for _, settled := range []bool{false, true} {
		mode := map[bool]string{false: "unsettled", true: "presettled"}[settled]
		for nodes := 1; nodes <= 3; nodes++ {
			cases = append(cases, benchCase{name: fmt.Sprintf("network/%s/%d-nodes/128B", mode, nodes), size: 128, base: fmt.Sprintf("network/%s/1-nodes/128B", mode), run: through(128, nodes, settled)})
		}
	}
	for _, size := range []int{128, 1024} {
		for _, publishers := range []int{1, 16, 256} {
			for _, window := range []int{1, 1000} {
				name := fmt.Sprintf("durable/publish/%d-publishers/window-%d/%dB", publishers, window, size)
				cases = append(cases, benchCase{name: name, size: size, base: fsyncs, run: durable(size, publishers, window)})
			}
		}
		cases = append(cases, benchCase{name: fmt.Sprintf("durable/replay/%dB", size), size: size,
			base: fmt.Sprintf("durable/publish/1-publishers/window-1000/%dB", size), run: replay(size)})
	}
	for _, known := range []bool{false, true} {
		name := map[bool]string{false: "durable/attach/new-address", true: "durable/attach/known-address"}[known]
		cases = append(cases, benchCase{name: name, base: fsyncs, run: attach(known)})
	}
	for _, backlog := range []int{0, 1, s.long} {
		cases = append(cases, benchCase{name: fmt.Sprintf("durable/attach/backlog-%d", backlog), base: "durable/attach/backlog-1", run: attachTo(backlog)})
	}
	cases = append(cases, wildcardCases(s)...)
	for _, n := range []int{1, 100, s.many} {
		add := func(command string, run func(*environment) (result, error)) {
			cases = append(cases, benchCase{name: fmt.Sprintf("durable/fan-out/%d-%s/128B", n, command), size: 128, base: "durable/fan-out/1-idle/128B", run: run,
				boundBytes: command == "idle"})
		}
		add("idle", idle(128, n, highLimits))
		add("overflowing", idle(128, n, lowLimits))
		add("consuming", consuming(128, n))
	}
	return append(cases, benchCase{name: "durable/ten-subscriptions/128B", size: 128, base: "durable/publish/1-publishers/window-1000/128B", run: ten(128)})
}
