package main

// edit replaces one piece of a source file, which must be there exactly once.
type edit struct{ file, old, new string }

// mutation is a guard taken away, and the test that must notice.
type mutation struct {
	name    string
	promise string
	edits   []edit
	pkg     string
	test    string
	args    []string // of the test binary
}

var mutations = []mutation{
	{
		name: "log-without-fsync", promise: "G1",
		edits: []edit{{"storage/log.go", `b.Commit(pebble.Sync)`, `b.Commit(pebble.NoSync)`}},
		pkg:   "./test/chrono", test: "TestG01PowerLossOfAllNodes",
	},
	{
		name: "snapshot-index-above-the-flush", promise: "G1",
		edits: []edit{{"storage/state_record.go", `	if err := st.s.flushState(ctx); err != nil {
		return err
	}
`, ``}, {"storage/state_record.go", `		OnlyReadGuaranteedDurable: true,
`, ``}},
		pkg: "./test/chrono", test: "TestG01PowerLossOfAllNodes",
	},
	{
		name: "heartbeats-on-the-fast-path", promise: "G1",
		edits: []edit{{"raft/transport.go", `func (t *transport) SetHeartbeatHandler(func(hraft.RPC)) {}
`, ``}},
		pkg: "./raft", test: "TestHeartbeatsTakeNoFastPath",
	},
	{
		name: "not-opened-again", promise: "G1",
		edits: []edit{{"raft/fsm.go", `if past || g.snapshotting.Load() {`, `if past && g.snapshotting.Load() {`}},
		pkg:   "./test/chrono", test: "TestDivergentFollowerGetsSnapshot",
	},
	{
		name: "stranded-leader-stays", promise: "G8",
		edits: []edit{{"raft/control.go", ` Unreached: n.unreached(),`, ``}},
		pkg:   "./test/chrono", test: "TestLeadershipsLeaveAStrandedNode",
	},
	{
		name: "stands-without-proof", promise: "G10",
		edits: []edit{{"raft/instance.go", `	if err == nil {
		err = g.prove()
	}
`, ``}},
		pkg: "./test/chrono", test: "TestG10FailedDiskStandsForNothing",
	},
	{
		name: "lease-ignored", promise: "G2",
		edits: []edit{{"waypoint/agent/agent.go", `if int64(a.cfg.Clock()) < l.expiry.Load() {`, `if l.expiry.Load() > 0 {`}},
		pkg:   "./waypoint/agent", test: "TestG02WakingWithholds",
	},
	{
		name: "lane-window-dropped", promise: "G4",
		edits: []edit{
			{"waypoint/leader/publish.go", `case item.N < s.next:`, `case item.N < s.next && item.Void:`},
			{"waypoint/leader/publish.go", `		s.next++
		bytes += int(size)`, `		s.next = max(s.next, item.N+1)
		bytes += int(size)`},
			{"waypoint/shard/turn_lanes.go", `	case p.N <= l.last:
		return PublishResult{Status: StatusRepeated}
	case p.N != l.last+1:`, `	case p.N > l.last+1:`},
			{"waypoint/shard/turn_lanes.go", `	l.last = p.N
	parts :=`, `	l.last = max(l.last, p.N)
	parts :=`},
		},
		pkg: "./waypoint/leader", test: "TestG04LaneAcrossLeaderChange",
	},
	{
		name: "delivery-mark-dropped", promise: "G4",
		edits: []edit{{"waypoint/leader/dispatch.go", `if m.seq <= c.seen {`, `if m.seq <= 0*c.seen {`}},
		pkg:   "./waypoint/leader", test: "TestG04",
	},
	{
		name: "keeps-and-does-not-remember", promise: "G4",
		edits: []edit{{"waypoint/shard/turn_lanes.go", `	if p.Key != nil {
		t.remember(topic, p.Key, k.page)
	}
`, ``}},
		pkg: "./waypoint/leader", test: "TestG04AProducersMessageIsKeptOnce",
	},
	{
		name: "refused-but-delivered", promise: "G6",
		edits: []edit{{"router/route.go", `p.refused() // before its credit is given anew
		d.refuse(rejected, admission.Err, b)`, `p.refused()
		r.distribute(d, b)`}},
		pkg: "./router", test: "TestARefusedPublishReachesNobody",
	},
	{
		name: "new-way-at-once", promise: "G3",
		edits: []edit{{"router/courses.go", `case c.way == "" || c.way == way:`, `case way != "":`}},
		pkg:   "./router", test: "TestG03AShorterWay",
	},
	{
		name: "late-copies-delivered", promise: "G3",
		edits: []edit{{"router/courses.go", `if s.life == l.life && s.change < l.change {`, `if s.life == "" && s.change < l.change {`}},
		pkg:   "./router", test: "TestG03AWayThatSaysNothing",
	},
	{
		name: "all-let-go-at-once", promise: "G12",
		edits: []edit{{"router/guests.go", `if i > 0 && gap > 0 {`, `if i > 0 && gap > shedGap {`}},
		pkg:   "./router", test: "TestDrainLetsClientsGo",
	},
}
