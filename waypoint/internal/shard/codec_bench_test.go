package shard

import (
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
)

// benchmarkCommands returns commands like those of a busy leader.
func benchmarkCommands() map[string]*Command {
	one, many := publishes(1, 1, 1, 128, "a"), publishes(1, 1, 1000, 128, "a", "b")
	var acks Command
	for sub := range uint64(1000) {
		acks.Ack = append(acks.Ack, Ack{Sub: sub, Ranges: []Range{SingleRange(1e6, totals(1e6, 1e9), 128)}})
	}
	return map[string]*Command{"publish=1": &one, "publish=1000": &many, "ack=1000": &acks}
}

func BenchmarkEncode(b *testing.B) {
	for name, c := range benchmarkCommands() {
		b.Run(name, func(b *testing.B) {
			data := c.Encode(nil)
			b.ReportAllocs()
			for b.Loop() {
				data = c.Encode(data[:0])
			}
			b.ReportMetric(float64(len(data)), "encoded-B")
		})
	}
}

func BenchmarkDecode(b *testing.B) {
	for name, c := range benchmarkCommands() {
		b.Run(name, func(b *testing.B) {
			data := c.Encode(nil)
			var d decoder
			var out Command
			b.ReportAllocs()
			for b.Loop() {
				if err := d.decode(&out, data, nil); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

// BenchmarkApplySingle measures the fixed cost of a command: each one holds a single publish.
func BenchmarkApplySingle(b *testing.B) {
	r := newReplica(b, openStore(b), 1)
	c := publishes(r.openStream(), 0, 1, 128, "a")
	r.createCursor(1, "a", model.Limits{})
	var to discardBatch
	var data []byte
	b.ReportAllocs()
	for b.Loop() {
		c.Publish[0].Number++
		data = c.Encode(data[:0])
		r.index++
		r.apply(&to, Entry{Index: r.index, Time: r.now, Data: data})
	}
}

// BenchmarkApplyEvict measures subscriptions that stay at a drop-oldest limit: every command rewrites their gaps.
func BenchmarkApplyEvict(b *testing.B) {
	const cursors = 100
	r := newReplica(b, openStore(b), 1)
	c := publishes(r.openStream(), 0, 1, 128, "a")
	r.createMany(cursors, "a")
	ranges := make([]Range, 1)
	for sub := range uint64(cursors) {
		c.Evict = append(c.Evict, Drop{Sub: sub + 1, Cause: model.CauseMaxMessages, Ranges: ranges})
	}
	var to discardBatch
	var data []byte
	var head Totals
	b.ReportAllocs()
	for b.Loop() {
		c.Publish[0].Number++
		head = head.Add(Size(128))
		ranges[0] = SingleRange(head.Messages, head, 128)
		data = c.Encode(data[:0])
		r.index++
		if result := r.apply(&to, Entry{Index: r.index, Time: r.now, Data: data}); len(result.Faults) > 0 {
			b.Fatal(result.Faults)
		}
	}
}
