package leader

import (
	"cmp"
	"fmt"
	"math"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// The script commands for dropped messages, where FILTER is [cause=NAME] [since=DURATION] [until=DURATION]:
//
//	drops [sub=NAME] FILTER       the groups of the drop log
//	kept [sub=NAME] FILTER        the dropped messages that can be read
//	on-disk [sub=NAME]            the messages that its feed stores
//	redeliver [sub=NAME] FILTER [from=SEQ] [through=SEQ] [group=G] [leave-room] [dry-run]
//	discard [sub=NAME] [seq=SEQ | through=SEQ] [erase]      a skip or a purge
//	allow [bytes=N] [runs=N] [closed=N] [spare=N] [tight] [quota=N]      replaces the bounds that the node sets
//	retain [LIMIT=VALUE...] | seek [sub=NAME] to=POSITION | resume [sub=NAME]
var dropCommands = map[string]func(*script, *command){
	"drops":     (*script).listDrops,
	"kept":      (*script).listRecoverable,
	"on-disk":   (*script).listOnDisk,
	"redeliver": (*script).redeliver,
	"discard": func(s *script, c *command) {
		req := &pb.DropMessagesRequest{Sub: s.sub(c), Seq: c.number("seq", 0), Through: c.number("through", 0), Erase: c.flag("erase")}
		response := new(pb.DropMessagesResponse)
		s.ts.request(req, response)
		s.printf("erased %d earlier drops", response.Erased)
	},
	"allow": func(s *script, c *command) {
		s.allowance.Store(&DropAllowance{
			Bytes: c.number("bytes", math.MaxUint64), RecoverableExtents: c.number("runs", math.MaxUint64),
			ClosedExtents: c.number("closed", math.MaxUint64), SpareExtents: c.number("spare", math.MaxUint64), DiskIsLow: c.flag("tight"),
		})
		s.quota.Store(c.number("quota", 0))
	},
	"retain": func(s *script, c *command) { s.ts.retain("#", c.limits()) },
	"seek":   func(s *script, c *command) { s.ts.request(s.ts.seekRequest(s.sub(c), c.text("to", "")), nil) },
	"resume": func(s *script, c *command) { s.ts.request(&pb.UpdateCursorsRequest{Resume: []uint64{s.sub(c)}}, nil) },
}

func (s *script) dropFilter(c *command) *pb.DropFilter {
	ago := func(key string) int64 {
		if text := c.text(key, ""); text != "" {
			return s.ts.raft.Now() - c.parseDuration(text).Milliseconds()
		}
		return 0
	}
	filter := &pb.DropFilter{Since: ago("since"), Until: ago("until")}
	name := c.text("cause", "")
	for cause := range model.Cause(model.NumCauses) {
		if cause.String() == name {
			filter.Causes = append(filter.Causes, uint32(cause))
		}
	}
	return filter
}

func (s *script) listDrops(c *command) {
	response := new(pb.ListDropsResponse)
	s.ts.request(&pb.ListDropsRequest{Sub: s.sub(c), Filter: s.dropFilter(c)}, response)
	for _, g := range response.Groups {
		s.printf("%s: %d within %d-%d%s%s%s%s", g.Cause, g.Messages, g.From, g.Through,
			remark("kept", g.Recoverable), remark("redelivered", g.Redelivered), remark("moved", g.Moved), remark("folded", g.TotalsOnly))
	}
	s.printf("%d drops%s", response.Total.Messages, remark("short of", response.Shortage))
}

// remark formats a value unless it is zero.
func remark[T comparable](name string, value T) string {
	var zero T
	if value == zero {
		return ""
	}
	return fmt.Sprintf(", %s %v", name, value)
}

func (s *script) listRecoverable(c *command) {
	response := new(pb.PeekResponse)
	s.ts.request(&pb.PeekRequest{Sub: s.sub(c), Count: 100, Dropped: s.dropFilter(c)}, response)
	var list []uint64
	for _, m := range response.Messages {
		list = append(list, m.Seq)
	}
	s.printf("kept: %s", cmp.Or(showSeqs(list), "nothing"))
}

func (s *script) listOnDisk(c *command) {
	it, err := s.ts.machine.Messages(s.ts.cursor(s.sub(c)).Feed, 0)
	c.check(err)
	var list []uint64
	for it.Next() {
		list = append(list, it.Message().Seq)
	}
	c.check(it.Close())
	s.printf("on disk: %s", cmp.Or(showSeqs(list), "nothing"))
}

func (s *script) redeliver(c *command) {
	req := &pb.RedeliverRequest{
		Sub: s.sub(c), Filter: s.dropFilter(c), From: c.number("from", 0), Through: c.number("through", uint64(len(s.stored))),
		LeaveRoom: c.flag("leave-room"), DryRun: c.flag("dry-run"),
	}
	if group := c.text("group", ""); group != "" {
		req.Selector = fmt.Sprintf("JMSXGroupID = '%s'", group)
	}
	r := new(pb.RedeliverResponse)
	s.ts.request(req, r)
	// Each copy must have the payload of its original.
	var originals []uint64
	for seq := uint64(len(s.stored)) + 1; seq <= s.ts.machine.LastSeq(); seq++ {
		m, err := s.ts.machine.Message(s.ts.cursor(req.Sub).Feed, seq)
		c.check(err)
		originals = append(originals, m.Copy.Seq)
		s.stored = append(s.stored, s.stored[m.Copy.Seq-1])
	}
	s.printf("%d messages%s%s%s%s", r.Messages,
		remark("copies of", showSeqs(originals)), remark("next", r.Next), remark("full at", r.Full), remark("too large", r.TooLarge))
}
