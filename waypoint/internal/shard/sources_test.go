package shard

import (
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func originOf(stamp model.Stamp) *model.Origin {
	return &model.Origin{Stamp: stamp, Source: digest("site"), Patterns: []string{"a.#"}}
}

// forward stores a forwarded message at the address a.
func (r *replica) forward(stream uint64, stamp model.Stamp) {
	r.t.Helper()
	s, _ := r.Stream(stream)
	origin := &Origin{Origin: *originOf(stamp), User: "site"}
	r.mustApply(Command{Publish: []StreamPublish{{Stream: stream, Number: s.Last + 1, Address: "a", Payload: []byte("m"), Origin: origin}}})
}

func TestSourceTableKnowsExactlyWhatIsStored(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	const messages = 70
	stored := map[uint64]bool{}
	for _, i := range rand.New(rand.NewPCG(1, 2)).Perm(messages) {
		number := uint64(i + 1)
		r.forward(stream, model.Stamp{Number: number, Checksum: number})
		stored[number] = true
		if i%10 == 0 {
			if err := r.Restore(); err != nil {
				t.Fatal(err)
			}
		}
		for n := uint64(1); n <= messages; n++ {
			found := r.Sources.Find(originOf(model.Stamp{Number: n, Checksum: n, After: n}))
			if found.HasMessage != stored[n] || found.HasPredecessor != stored[n] {
				t.Fatalf("message %d: got %+v, but stored is %t", n, found, stored[n])
			}
		}
	}
	r.forward(stream, model.Stamp{Number: 101, Floor: 100})
	if pages, bytes := r.records(keyChecksums), r.Sources.bytes.Total(); pages != 1 || bytes != sourceBytes+checksumPageBytes {
		t.Errorf("got %d pages in %d bytes, want only the one above the floor", pages, bytes)
	}
	found := r.Sources.Find(originOf(model.Stamp{Number: 201, Floor: 200}))
	if !r.Sources.Reserve("site", new(SourceGrowth), &found, 1) {
		t.Error("a full table would refuse the source's oldest message")
	}
	if !r.Sources.Find(originOf(model.Stamp{Number: 50, Floor: 49, Checksum: 999})).IsStale {
		t.Error("a new message of a source that was rolled back counts as a duplicate")
	}

	r.forward(stream, model.Stamp{Generation: 1, Number: 1})
	if r.Sources.Find(originOf(model.Stamp{Generation: 1, Number: 101})).HasMessage {
		t.Error("a message that a seek repeats counts as a duplicate")
	}

	if idle := r.Sources.Idle(model.MaxStampValue, 1<<20); idle != nil {
		t.Errorf("a table with room would forget the sources %v", idle)
	}
	r.mustApply(Command{DeleteSource: r.Sources.Idle(model.MaxStampValue, 0)})
	records := r.records(keySource) + r.records(keyChecksums)
	if bytes := r.Sources.bytes.Total(); records != 0 || bytes != 0 {
		t.Errorf("%d records and %d bytes remain of a deleted source", records, bytes)
	}
}

func TestUpstreamDropsAreAddedOnceAndPassedOnOnce(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "b", model.Limits{})
	for i, own := range []uint64{5, 7, 5, 7} {
		r.forward(stream, model.Stamp{Number: uint64(i + 1), Drops: model.Drops{Own: own, Upstream: 3}})
	}
	if cur, _ := r.Cursor(1); cur.Gap.Messages != 10 || cur.Gap.Causes[model.CauseFarUpstream] != 3 {
		t.Errorf("got the gap %+v, want 7 upstream and 3 far-upstream", cur.Gap)
	}
	if cur, _ := r.Cursor(2); cur.Gap.Total != 0 {
		t.Errorf("a subscription outside the pattern has the gap %+v", cur.Gap)
	}
	if drops := r.Stamp(1).Drops; drops != (model.Drops{Upstream: 7}) {
		t.Errorf("the subscription passes on %+v, want only the 7 upstream drops", drops)
	}

	r.forward(stream, model.Stamp{Number: 9, Drops: model.Drops{Own: model.MaxStampValue - 100}})
	if cur, _ := r.Cursor(1); cur.Gap.Messages != 10 || cur.Gap.UnknownCause != model.CauseUpstream || cur.Gap.UnknownVersion != 11 {
		t.Errorf("got the gap %+v, want an absurd count to become an unknown one", cur.Gap)
	}

	r.forward(stream, model.Stamp{Number: 21, Floor: 20, Drops: model.Drops{Own: 4}})
	if cur, _ := r.Cursor(1); cur.Gap.Messages != 14 {
		t.Errorf("got the gap %+v, want 4 more from the source that was rolled back", cur.Gap)
	}
	r.checkRestore()
}

// offer stores as many of n messages as a table of maxBytes has room for, in one command.
func (r *replica) offer(stream uint64, user string, maxBytes int64, n uint64, origin func(i uint64) *model.Origin) (stored int) {
	r.t.Helper()
	s, _ := r.Stream(stream)
	var c Command
	var growth SourceGrowth
	for i := range n {
		o := origin(i)
		found := r.Sources.Find(o)
		if r.Sources.Reserve(user, &growth, &found, maxBytes) {
			s.Last++
			p := StreamPublish{Stream: stream, Number: s.Last, Address: "a", Payload: []byte("m"), Origin: &Origin{*o, user}}
			c.Publish = append(c.Publish, p)
		}
	}
	r.mustApply(c)
	return len(c.Publish)
}

// Message 1 is delayed, so the floor stays.
func TestOnlyAKnownChecksumMakesADuplicate(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	message := func(i uint64) *model.Origin {
		return originOf(model.Stamp{Number: i + 2, Checksum: i, Link: 2, Unsettled: 1024})
	}
	r.offer(stream, "site", 1<<20, 10_000, message)
	if err := r.Restore(); err != nil {
		t.Fatal(err)
	}
	if got, want := r.records(keyChecksums), (spareChecksums+2*1024)/checksumsPerPage; got != want {
		t.Errorf("got %d pages, want %d", got, want)
	}
	if found := r.Sources.Find(message(4000)); !found.HasMessage || found.IsStale {
		t.Errorf("a repeated message: got %+v, want a duplicate", found)
	}
	other := message(9999)
	other.Checksum++
	if found := r.Sources.Find(other); found.HasMessage {
		t.Errorf("another message with a used number: got %+v, want it new", found)
	}
	late := message(0)
	late.Link = 1
	if found := r.Sources.Find(late); !found.IsStale {
		t.Errorf("a forgotten message from a lost connection: got %+v, want it stale", found)
	}
}

func TestG15SeveralUsersCannotFillTheSourceTable(t *testing.T) {
	testenv.Slow(t)
	const maxBytes = 512 << 10
	for name, attack := range map[string]func(i uint64) *model.Origin{
		"sources": func(i uint64) *model.Origin {
			return &model.Origin{Number: 1, Source: digest(strconv.FormatUint(i, 10))}
		},
		"scattered numbers": func(i uint64) *model.Origin { return originOf(model.Stamp{Number: 2*i + 3}) },
		"a new generation":  func(i uint64) *model.Origin { return originOf(model.Stamp{Generation: 1, Number: 2*i + 3}) },
		"checksums": func(i uint64) *model.Origin {
			return originOf(model.Stamp{Number: i + 2, Unsettled: model.MaxStampValue})
		},
		"oldest messages": func(i uint64) *model.Origin { return originOf(model.Stamp{Number: 2*i + 3, Floor: 2*i + 2}) },
	} {
		t.Run(name, func(t *testing.T) {
			r := newReplica(t, openStore(t), 1)
			stream := r.openStream()
			r.createCursor(1, "a", model.Limits{})
			r.forward(stream, model.Stamp{Number: 1 << 40})
			r.offer(stream, "site", maxBytes, 60_000, attack)
			for _, user := range []string{"second", "third", "fourth"} {
				r.offer(stream, user, maxBytes, 5000, func(i uint64) *model.Origin {
					o := attack(i)
					o.Source = digest(user + string(o.Source[:]))
					return o
				})
			}
			honest := func(i uint64) *model.Origin {
				return &model.Origin{Number: i + 1, Source: digest("other")}
			}
			if stored := r.offer(stream, "other", maxBytes, 100, honest); stored != 100 {
				t.Errorf("another user has stored %d messages, want 100", stored)
			}
		})
	}
}

func TestG06PermittedAddressGetsTheUpstreamDropsThatItMissed(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	forward := func(number, floor, drops uint64, patterns ...string) {
		o := originOf(model.Stamp{Number: number, Floor: floor, Drops: model.Drops{Own: drops}})
		o.Patterns = patterns
		r.offer(stream, "site", 1<<20, 1, func(uint64) *model.Origin { return o })
		if err := r.Restore(); err != nil {
			t.Fatal(err)
		}
	}
	wantGaps := func(when string, want ...uint64) {
		t.Helper()
		for i, n := range want {
			if cur, _ := r.Cursor(uint64(i + 1)); cur.Gap.Messages != n {
				t.Errorf("%s: the gap of %s is %d, want %d", when, cur.Address, cur.Gap.Messages, n)
			}
		}
	}
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "a.denied", model.Limits{})
	forward(20, 16, 16, "a")
	wantGaps("without the permission", 16, 0)
	forward(21, 17, 17, "a.#")
	wantGaps("with the permission", 17, 17)

	r.createCursor(3, "a.later", model.Limits{})
	forward(22, 17, 17, "a.#")
	wantGaps("after subscribing later", 17, 17, 0)

	tooLong := strings.Repeat("x", maxPatternBytes)
	forward(23, 22, 17, "a.#", tooLong)
	forward(25, 24, 18, "a.#", tooLong)
	wantGaps("with patterns that are not remembered", 18, 18, 1)
}

func TestG06NoticesReportDropsAndReplacedBacklogs(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	notify := func(source string, stamp model.Stamp) {
		s, _ := r.Stream(stream)
		o := &Origin{Origin: *originOf(stamp), User: "site"}
		o.Source = digest(source)
		o.Backlog = digest("up")
		r.mustApply(Command{Publish: []StreamPublish{{Stream: stream, Number: s.Last + 1, Decision: DecisionNotice, Origin: o}}})
		if err := r.Restore(); err != nil {
			t.Fatal(err)
		}
	}
	wantGap := func(when string, sub, messages, unknown uint64) {
		t.Helper()
		if cur, _ := r.Cursor(sub); cur.Gap.Messages != messages || cur.Gap.Version != messages+unknown {
			t.Errorf("%s: got the gap %+v, want %d messages and %d unknown losses", when, cur.Gap, messages, unknown)
		}
	}
	r.createCursor(1, "a.quiet", model.Limits{})
	for range 2 {
		notify("site", model.Stamp{Floor: 9, Drops: model.Drops{Own: 9}})
		wantGap("after a notice", 1, 9, 0)
	}
	r.createCursor(2, "a", model.Limits{})
	r.forward(stream, model.Stamp{Number: 10, Floor: 5, Drops: model.Drops{Own: 5}})
	wantGap("after a message that the notice has overtaken", 1, 9, 0)
	for range 2 {
		notify("successor", model.Stamp{})
		wantGap("after the backlog was replaced", 1, 9, 1)
	}
}

// These messages need little or no room themselves, but begin or keep a whole page.
func TestG15PageBoundariesDoNotOverfillTheChecksums(t *testing.T) {
	const maxBytes, far = 128 << 10, 1 << 20
	type sender func(sources, each uint64, stamp func(i uint64) model.Stamp)
	farAhead := func(i uint64) model.Stamp { return model.Stamp{Number: far + i} }
	for name, attack := range map[string]func(sender){
		"the oldest message of many sources": func(send sender) {
			for i := range uint64(checksumsPerPage) {
				send(110, 1, func(uint64) model.Stamp { return farAhead(i) })
			}
			send(110, 1, func(uint64) model.Stamp { return model.Stamp{Number: 1} })
		},
		"attempts of the oldest message": func(send sender) {
			send(10, spareChecksums, func(i uint64) model.Stamp { return model.Stamp{Number: 1, Checksum: i} })
		},
		"one more checksum of many sources": func(send sender) {
			send(110, 1, func(uint64) model.Stamp { return model.Stamp{Number: 1} })
			for i := range uint64(checksumsPerPage) {
				send(110, 1, func(uint64) model.Stamp { return farAhead(i) })
			}
		},
		"oldest messages that ask for more pages": func(send sender) {
			send(1, spareChecksums, farAhead)
			for page := range uint64(180) {
				send(1, checksumsPerPage, func(i uint64) model.Stamp {
					if i == 0 {
						return model.Stamp{Number: page + 1, Floor: page, Unsettled: maxChecksums}
					}
					return farAhead(spareChecksums + page*checksumsPerPage + i)
				})
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := newReplica(t, openStore(t), 1)
			stream := r.openStream()
			r.createCursor(1, "a", model.Limits{})
			attack(func(sources, each uint64, stamp func(uint64) model.Stamp) {
				r.offer(stream, "site", maxBytes, sources*each, func(i uint64) *model.Origin {
					return &model.Origin{Stamp: stamp(i % each), Source: digest(strconv.FormatUint(i/each, 10))}
				})
			})
			charged := r.Sources.bytes.Total()
			if used := int64(r.records(keyChecksums)) * checksumPageBytes; used > charged || charged > maxBytes {
				t.Errorf("the pages take %d bytes and are charged %d, with a bound of %d", used, charged, maxBytes)
			}
			if err := r.Restore(); err != nil {
				t.Fatal(err)
			}
			if restored := r.Sources.bytes.Total(); restored != charged {
				t.Errorf("a restart has changed the charge from %d to %d", charged, restored)
			}
			if r.offer(stream, "other", maxBytes, 1, func(uint64) *model.Origin { return originOf(model.Stamp{Number: 1}) }) != 1 {
				t.Error("another user cannot begin to forward")
			}
		})
	}
}

func TestG13SourceReportsNoDropsAtReservedAddresses(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	stream := r.openStream()
	r.createCursor(1, "a", model.Limits{})
	r.createCursor(2, "$events.#", model.Limits{})
	o := originOf(model.Stamp{Number: 1, Drops: model.Drops{Own: 5}})
	o.Patterns = []string{"#"}
	r.offer(stream, "site", 1<<20, 1, func(uint64) *model.Origin { return o })
	for sub, want := range map[uint64]uint64{1: 5, 2: 0} {
		if cur, _ := r.Cursor(sub); cur.Gap.Messages != want {
			t.Errorf("the gap of %s is %d, want %d", cur.Address, cur.Gap.Messages, want)
		}
	}
}

// A new leader of meta counts the backlog of a replaced subscription again.
func TestG06ReplacedBacklogIsAddedToTheGapOnce(t *testing.T) {
	r := newReplica(t, openStore(t), 1)
	r.createCursor(1, "a", model.Limits{})
	for _, messages := range []uint64{20, 20, 22, 21} {
		r.mustApply(Command{ReportReplaced: []*ReportReplaced{{Sub: 1, Messages: messages}}})
	}
	if cur, _ := r.Cursor(1); cur.Gap.Messages != 22 || cur.Gap.Causes[model.CauseReplaced] != 22 {
		t.Errorf("got the gap %+v, want 22 replaced", cur.Gap)
	}
}
