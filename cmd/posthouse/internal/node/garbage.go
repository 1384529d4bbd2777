package node

import (
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
)

// The runtime lets garbage grow to as much again as is in use, so that a collection, whose work is to look through what is in use, is worth it. But most
// of what a busy node has in use is memtables, blocks and payloads: bytes, in which there is nothing to look for. So here garbage follows what there is to
// look through, and a node that has little but bytes in use collects often, and cheaply.
const (
	garbageLeast = 4 << 20  // a collection costs a little by itself
	garbageTimes = 2        // as much as there is to look through
	littleInUse  = 64 << 20 // beyond this there may be as much garbage: a node that has a lot is not to spend its time on collecting
	percentLeast = 5
	percentMost  = 100 // the runtime's own default
)

// garbagePercent is how much garbage there may be in relation to the bytes in use, of which so many are to be looked through.
func garbagePercent(used, looked uint64) int {
	most := max(garbageLeast, garbageTimes*looked, used-min(used, littleInUse))
	return int(min(max(100*most/max(used, 1), percentLeast), percentMost))
}

// LimitGarbage has the garbage collector do so from now on, for as long as the process lives. What the environment says (GOGC) counts instead.
func LimitGarbage() {
	if os.Getenv("GOGC") != "" {
		return
	}
	c := &collections{percent: percentMost, facts: []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/gc/scan/heap:bytes"}}}
	runtime.SetFinalizer(c, (*collections).over)
}

// collections is told of the end of each collection: nobody points to it, so that its finalizer runs, which sets the next one.
type collections struct {
	percent int
	facts   []metrics.Sample
}

func (c *collections) over() {
	metrics.Read(c.facts)
	if p := garbagePercent(c.facts[0].Value.Uint64(), c.facts[1].Value.Uint64()); p != c.percent {
		c.percent = p
		debug.SetGCPercent(p)
	}
	runtime.SetFinalizer(c, (*collections).over)
}
