package sim

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"

	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/storage"
)

// chainKey holds the command count and the hash chain. Each command is stored under entryKey.
var chainKey = []byte("c")

func entryKey(index uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte("e"), index)
}

// The two series of payload references. Their keys are numbered by the command count.
const (
	recentSeries = 'r' // refers to every command, until recentCommands newer ones exist
	stuckSeries  = 's' // refers to every stuckEvery-th command forever
)

const (
	recentCommands = 64 // more than a short log retains, so that retired segments have live payloads
	deleteEvery    = 8  // commands between two deletions of references
	stuckEvery     = 37 // leaves some segments sparse and others empty
)

func referenceKey(series byte, count uint64) []byte {
	return binary.BigEndian.AppendUint64([]byte{series}, count)
}

// payloadOf returns the part of a command that Machine refers to, and its offset. Every other command has a payload
// that does not start with the command.
func payloadOf(index uint64, command []byte) (offset int, payload []byte) {
	offset = min(int(index%2), len(command))
	return offset, command[offset:]
}

// Machine is a state machine that stores each command with its term and time, and a hash chain over all of them. Two
// states are equal only if they applied the same commands in the same order.
//
// It also refers to the commands in the log, as a shard does with a slow subscriber and a few stuck messages. Storage
// therefore has segments to keep, to delete and to move, and snapshots carry payloads.
type Machine struct {
	state *storage.State
	fail  func(format string, args ...any)
	// Hook, if set before the group is opened, is called in each Apply.
	Hook func(e raft.Entry)

	mu      sync.Mutex
	count   uint64
	chain   [sha256.Size]byte
	clock   int64
	applied uint64
	loads   int
}

// NewMachine returns a Machine on a group's state. It calls fail when an invariant is violated.
func NewMachine(state *storage.State, fail func(format string, args ...any)) *Machine {
	return &Machine{state: state, fail: fail}
}

// Apply implements raft.StateMachine. The result is the count of commands so far.
func (m *Machine) Apply(b *storage.Batch, e raft.Entry) any {
	if m.Hook != nil {
		m.Hook(e)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if e.Time < m.clock {
		m.fail("entry %d: time went backwards: %d after %d", e.Index, e.Time, m.clock)
	}
	if e.Index <= m.applied {
		m.fail("entry %d applied after %d", e.Index, m.applied)
	}
	m.count++
	m.clock = e.Time
	h := sha256.New()
	h.Write(m.chain[:])
	h.Write(binary.BigEndian.AppendUint64(nil, e.Index))
	h.Write(binary.BigEndian.AppendUint64(nil, uint64(e.Time)))
	h.Write(e.Data)
	h.Sum(m.chain[:0])
	v := binary.BigEndian.AppendUint64(nil, e.Term)
	v = binary.BigEndian.AppendUint64(v, uint64(e.Time))
	b.Set(entryKey(e.Index), append(v, e.Data...))
	b.Set(chainKey, m.record())
	m.updateReferences(b, e)
	return m.count
}

func (m *Machine) updateReferences(b *storage.Batch, e raft.Entry) {
	offset, payload := payloadOf(e.Index, e.Data)
	p := storage.NewPointer(e.Index, offset, payload)
	b.SetReference(referenceKey(recentSeries, m.count), p, nil)
	if m.count%stuckEvery == 0 {
		b.SetReference(referenceKey(stuckSeries, m.count), p, nil)
	}
	if m.count%deleteEvery == 0 && m.count > recentCommands {
		end := m.count - recentCommands
		b.DeleteReferences(referenceKey(recentSeries, end-deleteEvery), referenceKey(recentSeries, end))
	}
}

func (m *Machine) record() []byte {
	v := binary.BigEndian.AppendUint64(nil, m.count)
	v = binary.BigEndian.AppendUint64(v, uint64(m.clock))
	return append(v, m.chain[:]...)
}

// Applied implements raft.StateMachine.
func (m *Machine) Applied(index uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if index <= m.applied {
		m.fail("the applied index went backwards: %d after %d", index, m.applied)
	}
	m.applied = index
}

// Restore implements raft.StateMachine.
func (m *Machine) Restore() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.loads++
	m.count, m.clock, m.chain = 0, 0, [sha256.Size]byte{}
	m.applied = m.state.Applied()
	v, err := m.state.Get(chainKey)
	if errors.Is(err, storage.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	if len(v) != 16+sha256.Size {
		return fmt.Errorf("chain record of %d bytes", len(v))
	}
	m.count = binary.BigEndian.Uint64(v)
	m.clock = int64(binary.BigEndian.Uint64(v[8:]))
	copy(m.chain[:], v[16:])
	return nil
}

// Count returns the number of applied commands.
func (m *Machine) Count() uint64 { m.mu.Lock(); defer m.mu.Unlock(); return m.count }

// Loads returns the number of calls to Restore.
func (m *Machine) Loads() int { m.mu.Lock(); defer m.mu.Unlock(); return m.loads }

// Clock returns the time of the last applied command.
func (m *Machine) Clock() int64 { m.mu.Lock(); defer m.mu.Unlock(); return m.clock }
