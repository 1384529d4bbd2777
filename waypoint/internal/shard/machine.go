package shard

import (
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/router/common/account"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Config configures a Machine.
type Config struct {
	State  *storage.State
	Logger *slog.Logger // optional
	// Fatal terminates the process when the replica cannot continue without diverging. Fatal must not return.
	Fatal func(msg string, err error)
}

// Entry is a committed Raft entry that holds an encoded Command.
type Entry struct {
	Index uint64
	Time  int64 // The Raft group's elapsed (monotonic) time in milliseconds, which is never less than that of the previous entry.
	Data  []byte
}

// Machine is a shard's replicated state machine. It stores messages in feeds, which are ordered logs: one for each View (an
// address or pattern, with an optional selector). A cursor holds the state of one subscription, including its position in a feed.
// doc.go defines the other terms.
//
// The Raft group calls Apply, Applied and Restore, never concurrently. All other methods are safe for concurrent use, block for
// at most one Apply, and return copies. Methods that read memory reflect a command as soon as Apply returns. Methods that read
// storage reflect the command after Applied.
type Machine struct {
	// These components share the Machine's lock.
	Expiries ExpiryTracker
	Dedup    DedupIndex
	Sources  SourceTable

	Transactions TransactionTable

	config Config
	// trackedBytes estimates the memory that the Machine uses to track which messages are settled, have failed or were dropped;
	// see AllTrackedBytes.
	trackedBytes atomic.Int64

	mu            sync.RWMutex // mu guards the following fields. Only the Raft group's goroutine changes the replicated state.
	last          counters
	index         uint64 // the last entry that is committed to storage; see Applied
	time          int64  // the last command's time, in elapsed milliseconds
	feeds         map[View]*feed
	feedsByID     map[uint64]*feed
	filteredFeeds model.PatternMap[[]*feed] // the feeds with a selector or a pattern, by View.Address
	// The tail of a large message (all but its start) is stored separately, and several message records can share one tail.
	// partRefs counts the references to each shared tail, by the tail's ID (partsRef.id). A tail with a single reference has no
	// entry.
	partRefs       map[uint64]int
	cursors        map[uint64]*cursor
	historyCursors []*cursor     // The cursors that retain messages for replay, in no particular order.
	droppingFeeds  seqMap[*feed] // by ID, the feeds in which a cursor has a drop log
	nonEmptyFeeds  seqMap[*feed] // by ID, the feeds that store a message
	changes        changeList
	streams        map[uint64]*publishStream
	streamsByOwner map[streamOwner]*publishStream
	timeline       *clustertime.Timeline // timeline relates elapsed time to the wall clock. Expiries computes its deadlines with it.

	postponingFeeds map[uint64]*feed // By ID, the feeds for which Postpone has been called. It is guarded by mu too.

	// Owned by the Raft group's goroutine.
	decoder  decoder
	command  Command
	intern   func([]byte) string // The method value m.internAddress, created once to avoid an allocation per command.
	applyCtx applyContext
}

// counters holds the last sequence number and the last IDs that the shard has assigned. metaRequest is the number of the last
// request from the meta group that the shard has applied. No number is ever reused.
type counters struct {
	seq, feed, stream, dedupPage, metaRequest uint64

	recovery uint64 // the ID of the last recovery or restore, or 0; see Machine.Recovery
	level    uint32 // the highest feature level of the applied commands; see pb.FeatureLevel
}

// New returns a Machine. Call Restore before any other method.
func New(config Config) *Machine {
	if config.Logger == nil {
		config.Logger = slog.New(slog.DiscardHandler)
	}
	m := &Machine{config: config}
	m.Expiries.m = m
	m.Dedup.m = m
	m.Sources.m = m
	m.Transactions.m = m
	m.intern = m.internAddress
	m.reset()
	return m
}

func (m *Machine) reset() {
	m.last = counters{level: pb.BaseVersion}
	m.feeds = make(map[View]*feed)
	m.filteredFeeds = model.PatternMap[[]*feed]{}
	m.partRefs = make(map[uint64]int)
	m.feedsByID = make(map[uint64]*feed)
	m.cursors = make(map[uint64]*cursor)
	m.historyCursors = nil
	m.changes.feeds.Init()
	m.droppingFeeds = seqMap[*feed]{}
	m.nonEmptyFeeds = seqMap[*feed]{}
	m.postponingFeeds = make(map[uint64]*feed)
	m.streams = make(map[uint64]*publishStream)
	m.streamsByOwner = make(map[streamOwner]*publishStream)
	m.Expiries.reset()
	m.Dedup.pages = make(map[uint64]*dedupPage)
	m.Dedup.bytes = account.Tally{}
	m.Transactions.reset()
	m.Sources.reset()
	m.trackedBytes.Store(0)
	m.applyCtx = applyContext{}
}

// Apply applies one command and writes the changes to b. Apply does not read storage, so several commands can share a batch. A
// stored message does not copy its payload, but points to the bytes in the Raft entry, so e must be in the Raft log of the group
// that owns Config.State.
func (m *Machine) Apply(b *storage.Batch, e Entry) *Result { return m.apply(b, e) }

// batch is the part of storage.Batch that Apply uses.
type batch interface {
	Set(key, value []byte)
	SetReference(key []byte, p storage.Pointer, value []byte)
	CopyReference(applying uint64, key []byte, p storage.Pointer, value []byte)
	Delete(key []byte)
	DeleteRange(lower, upper []byte)
	DeleteReferences(lower, upper []byte)
}

func (m *Machine) apply(b batch, e Entry) *Result {
	result := &Result{Index: e.Index, Time: e.Time}
	if err := m.decoder.decode(&m.command, e.Data, m.intern); err != nil {
		if errors.Is(err, pb.ErrNewer) {
			// Newer replicas apply the command, so this replica would diverge if it skipped the command.
			m.config.Fatal("cannot apply a shard's command", err)
			panic("shard: Fatal returned")
		}
		// Skipping a malformed command is safe, because every replica decodes the same bytes and skips the command too.
		m.config.Logger.Error("skipped a malformed command", "index", e.Index, "error", err)
		result.Err = err
		return result
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.time = e.Time
	m.applyCtx.begin(m, b, result)
	m.last.level = max(m.last.level, m.decoder.header.MinVersion)
	m.applyCtx.run(&m.command)
	m.applyCtx.end()
	if checksInvariants {
		if err := m.check(); err != nil {
			m.config.Fatal("a shard's command has broken an invariant", err)
		}
	}
	m.command.Reset() // the decoded command points into e.Data, and must not keep it in memory
	// The next command reuses these slices, unless they have grown very large. Otherwise a single transaction to many feeds would
	// leave the shard holding megabytes of scratch space for good. A command has at most one dedup entry per stored record.
	if cap(m.applyCtx.stored) > maxScratchRecords {
		m.applyCtx.stored = nil
		m.applyCtx.dedupEntries = nil
	}
	return result
}

// maxScratchRecords is the number of message records for which Apply keeps scratch space. An ordinary command stores fewer.
const maxScratchRecords = 32 << 10

// Applied records that the batches of all entries up to index have been committed to storage.
func (m *Machine) Applied(index uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.index = index
}

// internAddress converts the address b to a string. If the address has a feed without a selector, internAddress reuses that
// feed's string instead of allocating.
func (m *Machine) internAddress(b []byte) string {
	// No lock is needed, because this runs on the only goroutine that changes m.feeds.
	if t, ok := m.feeds[View{Address: string(b)}]; ok {
		return t.view.Address
	}
	return string(b)
}
