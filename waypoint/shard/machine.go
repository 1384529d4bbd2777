package shard

import (
	"errors"
	"log/slog"
	"sync"

	"github.com/posthouse/posthouse/raft/clustertime"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// Config is what a Machine needs.
type Config struct {
	State  *storage.State
	Logger *slog.Logger // nil: none
	// Fatal ends the process: this replica can't go on without becoming another than the others. It must not
	// return.
	Fatal func(msg string, err error)
}

// Entry is a command as the log hands it on.
type Entry struct {
	Index uint64
	Time  int64 // elapsed milliseconds, never below the entry's before
	Data  []byte
}

// Machine is a shard's state. Apply, Applied and Restore are called one at a time by the group; everything else may be
// called from any goroutine, blocks at most for the Apply of one command, and returns copies. Reads of memory see the last
// command as soon as Apply returns; messages are read from storage, and there after Applied.
type Machine struct {
	// These components share the Machine's lock.
	Ages     AgeTracker
	Expiries ExpiryTracker
	Dedup    DedupIndex

	config Config

	mu             sync.RWMutex // guards what follows; written by the group's goroutine alone, but for ages and expiries
	last           counters
	index          uint64 // of Applied
	time           int64  // of the last command
	topics         map[View]*topic
	topicsByID     map[uint64]*topic
	selectorTopics map[string][]*topic // by address, those with a selector, by id
	partRefs       map[uint64]int      // parts that several messages have, by id: how many
	cursors        map[uint64]*cursor
	streams        map[uint64]*publishStream
	streamsByOwner map[streamOwner]*publishStream
	timeline       *clustertime.Timeline // the basis of the deadlines in ages and expiries

	// owned by the group's goroutine
	decoder  decoder
	command  Command
	intern   func([]byte) string // m.address, bound once
	applyCtx applyContext
}

// counters holds the last sequence number and IDs that the shard has assigned. None is ever reused.
type counters struct{ seq, topic, stream uint64 }

// New returns a Machine that must be Restored before anything else.
func New(config Config) *Machine {
	if config.Logger == nil {
		config.Logger = slog.New(slog.DiscardHandler)
	}
	m := &Machine{config: config}
	m.Ages.m, m.Expiries.m, m.Dedup.m = m, m, m
	m.intern = m.internAddress
	m.reset()
	return m
}

func (m *Machine) reset() {
	m.last = counters{}
	m.topics = make(map[View]*topic)
	m.selectorTopics = make(map[string][]*topic)
	m.partRefs = make(map[uint64]int)
	m.topicsByID = make(map[uint64]*topic)
	m.cursors = make(map[uint64]*cursor)
	m.streams = make(map[uint64]*publishStream)
	m.streamsByOwner = make(map[streamOwner]*publishStream)
	m.Ages.heap, m.Ages.overdue, m.Ages.awake = cursorHeap{order: byAge}, overdueQueue{}, nil
	m.Expiries.heap, m.Expiries.awake = cursorHeap{order: byExpiry}, nil
	m.Dedup.pages, m.Dedup.bytes = make(map[uint64]*dedupPage), 0
	m.applyCtx = applyContext{}
}

// Apply applies one command, writing into b alone. It reads nothing but memory, so several commands may share a batch.
func (m *Machine) Apply(b *storage.Batch, e Entry) *Result { return m.apply(b, e) }

// batch is what Apply writes into.
type batch interface {
	Set(key, value []byte)
	Delete(key []byte)
	DeleteRange(lower, upper []byte)
}

func (m *Machine) apply(b batch, e Entry) *Result {
	result := &Result{Index: e.Index, Time: e.Time}
	if err := m.decoder.decode(&m.command, e.Data, m.intern); err != nil {
		if errors.Is(err, pb.ErrNewer) {
			m.config.Fatal("this program is too old for a command that the cluster has agreed on; start the newer one", err)
			panic("shard: Fatal returned")
		}
		// All replicas read the same bytes, so all leave them out.
		m.config.Logger.Error("command left out", "index", e.Index, "error", err)
		result.Err = err
		return result
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.time = e.Time
	m.applyCtx.begin(m, b, result)
	m.applyCtx.run(&m.command)
	m.applyCtx.end()
	m.command.Reset() // the entry's bytes are not to be held
	return result
}

// Applied says that everything up to index is committed.
func (m *Machine) Applied(index uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.index = index
}

// internAddress is b as a string, without allocating if it is a topic's.
func (m *Machine) internAddress(b []byte) string {
	if t, ok := m.topics[View{Address: string(b)}]; ok {
		return t.view.Address
	}
	return string(b)
}
