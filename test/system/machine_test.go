package system

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/nodetest"
	"github.com/posthouse/posthouse/raft"
	"github.com/posthouse/posthouse/raft/rafttest"
	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/storage/storagetest"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	diskSize = 10 << 30
	// syncTime gives a power loss the chance to come between a write and its sync.
	syncTime     = 500 * time.Microsecond
	storeDir     = "data"
	damageMarker = "--- damaged"
	fatalPrefix  = "fatal error: "
)

// machine is the host of one node. Only the holder of the node's fault uses it, except for name and host.
type machine struct {
	simulation *simulation
	name, host string
	clock      rafttest.Clock
	disk       *storagetest.FS
	// dir is a real directory for the few files that a node keeps outside of its store.
	dir     string
	process *process // the latest
}

// process is one run of a node.
//
// Goroutines cannot be killed. So a process that dies loses its network and continues on a disk that nobody reads again,
// until it has shut down.
type process struct {
	terminate context.CancelFunc
	life      context.Context // ends when it dies or exits
	end       context.CancelCauseFunc

	mu        sync.Mutex
	listeners []net.Listener
}

var (
	errKilled  = errors.New("the process was killed")
	errStopped = errors.New("the process has stopped")
)

func newMachine(s *simulation, name, host string) *machine {
	m := &machine{simulation: s, name: name, host: host}
	m.replaceDisk()
	return m
}

func (m *machine) replaceDisk() {
	m.disk = storagetest.New()
	m.dir = testenv.MemoryDir(m.simulation.t)
}

func (m *machine) peer() admin.Peer {
	return admin.Peer{Name: m.name, Raft: m.host + raftPort, Router: m.host + routerPort}
}

// slowDown adds a delay to each sync of a group's log. Pebble and Raft's journal sync with a mutex held, and virtual time
// stands still while a goroutine waits for a mutex. So their files cannot be slow.
func (m *machine) slowDown(delay time.Duration) (undo func()) {
	const journal = "ffffffff" // the group in its files' names
	logs := []storagetest.Class{storagetest.Segment}
	return m.disk.Inject(storagetest.Fault{Classes: logs, Except: journal, Op: storagetest.Sync, Delay: delay})
}

func (m *machine) start() { m.startProcess(false) }

// startProcess starts the node, once its previous process has ended.
func (m *machine) startProcess(mayFail bool) {
	s := m.simulation
	if m.process != nil {
		m.awaitExit()
	}
	s.network.Reset(m.host)
	s.network.Plug(m.host)
	m.disk.Clear()
	m.disk.SetFree(diskSize)
	m.slowDown(syncTime)
	file := filepath.Join(m.dir, "posthouse.yaml")
	if err := os.WriteFile(file, []byte(s.configuration(m)+"data: .\n"), 0o600); err != nil {
		s.t.Error(err)
	}

	p, started := &process{}, time.Now()
	p.life, p.end = context.WithCancelCause(context.Background())
	running, terminate := context.WithCancel(p.life)
	p.terminate = terminate
	m.process = p
	// exit is what the kernel does when a process ends by itself.
	exit := func(err error) {
		if !p.die(err) {
			return
		}
		if err != errStopped {
			s.network.Reset(m.host)
		}
		hasFoundDamage := mayFail && time.Since(started) < scrubTime && strings.Contains(err.Error(), "damaged")
		if err != errStopped && !hasFoundDamage && !errors.Is(err, raft.ErrRemoved) {
			s.noteExit(m.name, err)
		}
	}
	log := slog.New(slog.NewTextHandler(processLog{p, m}, &slog.HandlerOptions{Level: logLevel}))
	node := nodetest.Process{
		Host: m.newHost(p), ConfigFile: file, Environment: []string{"POSTHOUSE_AUTH_ADMIN_PASSWORD=" + adminPassword}, Logger: log,
		Fatal: func(msg string, err error) {
			log.Error(fatalPrefix+msg, "error", err)
			exit(fmt.Errorf("%s: %w", msg, err))

		},
	}
	if m.name == Router || m.name == Edge {
		node.Environment = nil
	}
	go func() {
		err := node.Serve(running, p.life)
		if err == nil || errors.Is(err, context.Canceled) {
			err = errStopped
		}
		log.Info("the process exits", "error", err)
		exit(err)
	}()
}

// processLog writes the log of a process while that is alive.
type processLog struct {
	process *process
	machine *machine
}

func (l processLog) Write(line []byte) (int, error) {
	if l.process.life.Err() == nil {
		fmt.Fprintf(l.machine.simulation.log, "%-6s %s", l.machine.name, line)
	}
	return len(line), nil
}

func (m *machine) newHost(p *process) nodetest.Host {
	network, disk, started := m.simulation.network, m.disk, time.Now()
	return nodetest.Host{
		// A buffer holds about 1,000 small messages, so that the workload can fill it within seconds.
		SubscriberWindow: router.Window{Bytes: 16 << 20, Overhead: 16 << 10, Timeout: 10 * time.Second},
		Listen: func(_ context.Context, _, address string) (net.Listener, error) {
			p.mu.Lock()
			defer p.mu.Unlock()
			if p.life.Err() != nil {
				return nil, errKilled
			}
			l := network.Listen(address)
			p.listeners = append(p.listeners, l)
			return l, nil
		},
		Dial: func(ctx context.Context, address string) (net.Conn, error) {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			defer context.AfterFunc(p.life, cancel)()
			if p.life.Err() != nil {
				return nil, errKilled
			}
			c, err := network.Dialer(m.host)(ctx, address)
			if err == nil && p.life.Err() != nil {
				c.Close()
				return nil, errKilled
			}
			return c, err
		},
		Now:    m.clock.Now,
		Uptime: func() time.Duration { return time.Since(started) },
		Storage: func(c *storage.Config) {
			c.Dir, c.FS = storeDir, disk.Handle()
			// With small files, a short run has flushes, compactions and collections.
			c.SegmentBytes, c.StateMemory, c.Cache, c.EntryCache = 64<<10, 256<<10, 1<<20, 64<<10
		},
	}
}

// die ends a process and closes its listeners. It returns false if the process has already ended.
func (p *process) die(cause error) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.life.Err() != nil {
		return false
	}
	p.end(cause)
	for _, l := range p.listeners {
		l.Close()
	}
	return true
}

// awaitExit waits for the end of a process that was killed or terminated.
func (m *machine) awaitExit() {
	if sleep(m.process.life, time.Minute) {
		m.simulation.noteExit(m.name, errors.New("it was killed, because it had not stopped a minute after SIGTERM"))
		m.kill()
	}
}

func (m *machine) terminate() { m.process.terminate() }

// kill ends the process at once. Its peers get a reset.
func (m *machine) kill() {
	m.losePower(100, 0)
	m.simulation.network.Reset(m.host)
	m.simulation.network.Plug(m.host)
}

// losePower ends the process, and keeps the given percentage of its unsynced writes. Its peers get no sign of that.
func (m *machine) losePower(survivingPercent int, seed uint64) {
	m.simulation.network.Unplug(m.host)
	// The files are copied first, because the process writes more when it shuts down.
	m.disk = m.disk.Crash(survivingPercent, seed)
	m.dir = m.copyOfDir()
	m.process.die(errKilled)
}

// copyOfDir copies the files outside of the store. A node replaces each of them atomically.
func (m *machine) copyOfDir() string {
	t := m.simulation.t
	dir := testenv.MemoryDir(t)
	files, err := os.ReadDir(m.dir)
	for _, file := range files {
		// A file that cannot be read was a temporary one.
		if content, readErr := os.ReadFile(filepath.Join(m.dir, file.Name())); readErr == nil {
			err = errors.Join(err, os.WriteFile(filepath.Join(dir, file.Name()), content, 0o600))
		}
	}
	if err != nil {
		t.Error(err)
	}
	return dir
}

// startDamaged damages a file of a node that is stopping, and starts the node. If that exits, it gets an empty disk,
// as its log then advises. It spares Pebble's tables: a compaction would call Fatal with a mutex held, and stop virtual time.
func (m *machine) startDamaged(r random) {
	t := m.simulation.t
	m.awaitExit()
	m.disk = m.disk.Kill()
	files := slices.DeleteFunc(m.disk.Files(t, storeDir, oneOf(r, storagetest.Segment, storagetest.Segment, storagetest.Manifest)),
		func(file string) bool { return m.disk.Size(t, file) == 0 })
	if len(files) > 0 {
		file := pick(r, files)
		fmt.Fprintf(m.simulation.log, "%-6s %s %s %s\n", m.name, damageMarker, file, m.damage(r, file))
	}
	m.startProcess(true)
	// The scrub at the start finds the damage.
	if !sleep(m.process.life, scrubTime) {
		m.replaceDisk()
		m.start()
	}
}

// damage changes a file, and describes how. A segment may get the intact content of another one: of another group as after
// a misdirected write, or an older one of its own group as after a lost write.
func (m *machine) damage(r random, file string) string {
	t := m.simulation.t
	segments := m.disk.Files(t, storeDir, storagetest.Segment)
	group, _, _ := strings.Cut(file, ".")
	isStale := r.chance(50)
	sources := slices.DeleteFunc(slices.Clone(segments), func(other string) bool {
		if strings.HasPrefix(other, group) {
			return !isStale || other >= file
		}
		return isStale
	})
	if slices.Contains(segments, file) && len(sources) > 0 && r.chance(60) {
		source := pick(r, sources)
		m.disk.Replace(t, file, m.disk.Bytes(t, source))
		return "with the content of " + source
	}
	offset := r.Int64N(m.disk.Size(t, file))
	m.disk.FlipBit(t, file, offset)
	return fmt.Sprint("at ", offset)
}

const scrubTime = 3 * time.Second
