package transport

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	hraft "github.com/hashicorp/raft"
)

// Each request is made 70 ms after a follower has acknowledged a heartbeat and commit index 7. The event follows 10 ms
// later.
func TestPacerDelaysOnlyIdleRequestsUntilThereIsWork(t *testing.T) {
	const ms = time.Millisecond
	type request = hraft.AppendEntriesRequest
	heartbeat, repeat := &request{Term: 2}, &request{Term: 2, PrevLogEntry: 7, LeaderCommitIndex: 7}
	var last atomic.Uint64
	write := func(p *idlePacer) { p.add(&p.urgent, 1) }
	verify := func(p *idlePacer) { p.add(&p.verifying, 1) }
	fail := func(p *idlePacer) { p.record("f", heartbeat, time.Now(), false) }
	quickWrite := func(p *idlePacer) {
		write(p)
		last.Add(1)
		p.add(&p.urgent, -1)
	}
	for _, c := range []struct {
		name  string
		args  *request
		event func(*idlePacer)
		want  time.Duration
	}{
		{"heartbeat", heartbeat, nil, 130 * ms},
		{"heartbeat and write", heartbeat, write, 10 * ms},
		{"heartbeat and VerifyLeader", heartbeat, verify, 10 * ms},
		{"repeat", repeat, nil, repeatInterval - 70*ms},
		{"repeat and VerifyLeader", repeat, verify, repeatInterval - 70*ms},
		{"repeat and write", repeat, write, 10 * ms},
		{"repeat and finished write", repeat, quickWrite, 10 * ms},
		{"repeat and failure", repeat, fail, 10 * ms},
		{"new term", &request{Term: 3, PrevLogEntry: 7, LeaderCommitIndex: 7}, nil, 0},
		{"new commit index", &request{Term: 2, PrevLogEntry: 8, LeaderCommitIndex: 8}, nil, 0},
		{"entries", &request{Term: 2, PrevLogEntry: 6, LeaderCommitIndex: 7, Entries: []*hraft.Log{{}}}, nil, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			last.Store(max(c.args.LeaderCommitIndex, 7))
			p := newIdlePacer(200*ms, last.Load)
			p.record("f", heartbeat, time.Now(), true)
			p.record("f", repeat, time.Now(), true)
			time.Sleep(70 * ms)
			if c.event != nil {
				defer time.AfterFunc(10*ms, func() { c.event(p) }).Stop()
			}
			start := time.Now()
			delayed := p.wait(t.Context(), "f", c.args)
			if got := time.Since(start); got != c.want || delayed != (c.want > 0) {
				t.Errorf("%s: waited %v (delayed: %t), want %v", c.name, got, delayed, c.want)
			}
		})
	}
}
