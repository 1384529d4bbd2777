//go:build e2e

package system

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/test/system"
)

// patience is how long a node may take to start, to stop, or to settle after a run.
const patience = 90 * time.Second

func (p *processes) Supports(kind system.FaultKind, node string) bool {
	isMember := slices.Contains(p.Members(), node)
	switch kind {
	case system.PowerLoss, system.Damage, system.BrokenLink:
		return false
	case system.WrongClock:
		return isMember // the site's clock is its quorum's
	case system.ShortDisk, system.SlowDisk:
		return isMember || node == system.Site
	}
	return slices.Contains(p.activeNodes(), node)
}

func (p *processes) activeNodes() []string {
	return append(p.Members(), system.Router, system.Edge, system.Site)
}

func (p *processes) Inject(kind system.FaultKind, node string, rng *rand.Rand) (details string, repair func()) {
	n := p.node(node)
	others := slices.DeleteFunc(p.activeNodes(), func(name string) bool { return name == node })
	switch kind {
	case system.Kill:
		p.kill(node)
		return "", n.Start
	case system.Stop:
		return "", p.stop(node)
	case system.Freeze:
		n.Pause()
		return "", n.Continue
	case system.Partition:
		var links []link
		for _, other := range others {
			links = append(links, link{node, other}, link{other, node})
		}
		return "", p.network.block(links...)
	case system.OneWayPartition:
		other := oneOf(rng, others...)
		l := oneOf(rng, link{node, other}, link{other, node})
		return fmt.Sprintf("from %s to %s", l.from, l.to), p.network.block(l)
	case system.Latency:
		latency := oneOf[time.Duration](rng, 5, 20, 50, 150, 400) * time.Millisecond
		p.network.setLatency(node, latency)
		return latency.String(), func() { p.network.setLatency(node, 0) }
	case system.WrongClock:
		return p.drive(node, "clock "+oneOf(rng, "-24h", "-1m", "-2s", "2s", "1m", "24h"), "clock 0s")
	case system.ShortDisk:
		return p.drive(node, fmt.Sprint("free ", oneOf(rng, 90, 60, 30)*mib), "free off")
	case system.SlowDisk:
		return p.drive(node, "slow op=sync by="+oneOf(rng, "5ms", "20ms", "50ms", "200ms", "600ms"), "clear")
	}
	panic("unsupported kind of fault: " + kind)
}

func oneOf[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }

// kill ends a node's process. It notes if that has crashed before.
func (p *processes) kill(node string) {
	n := p.node(node)
	if n.Running() {
		n.Kill()
	} else if err := n.WaitExit(patience); !isRemoval(err) {
		p.noteExit("node %s has exited: %v", node, err)
	}
}

// stop sends SIGTERM. restart waits for the process to end, and notes if that fails.
func (p *processes) stop(node string) (restart func()) {
	n := p.node(node)
	n.SignalTerm()
	return func() {
		if !eventually(func() bool { return !n.Running() }) {
			p.noteExit("node %s still runs %v after SIGTERM", node, patience)
			n.Kill()
		} else if err := n.WaitExit(patience); err != nil && !isRemoval(err) && !isEarlySignal(err) {
			p.noteExit("node %s has exited after SIGTERM: %v", node, err)
		}
		n.Start()
	}
}

// isRemoval reports whether a process has ended as a removed member does. If the cluster has not removed it, it ends
// again after its restart, and Exits reports that.
func isRemoval(err error) bool {
	exit, ok := errors.AsType[*exec.ExitError](err)
	return ok && exit.ExitCode() == cluster.ExitConfig
}

// isEarlySignal reports whether SIGTERM has ended a process that had just started, and had no handler yet.
func isEarlySignal(err error) bool {
	exit, ok := errors.AsType[*exec.ExitError](err)
	return ok && exit.Sys().(syscall.WaitStatus).Signal() == syscall.SIGTERM
}

// drive sends a command to a node's disk or clock. See faultfs.Controller for the commands.
func (p *processes) drive(node, command, undo string) (details string, repair func()) {
	send := func(command string) {
		var err error
		// A process that has just started does not listen yet, and a removed member exits.
		isDone := eventually(func() bool {
			err = cluster.DriveDisk(filepath.Join(p.sockets, node), command)
			return err == nil || !p.node(node).Running()
		})
		if !isDone {
			p.t.Errorf("node %s does not take the command %q: %v", node, command, err)
		}
	}
	send(command)
	return command, func() { send(undo) }
}

// eventually reports whether a condition comes true within patience.
func eventually(condition func() bool) bool {
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); time.Sleep(20 * time.Millisecond) {
		if condition() {
			return true
		}
	}
	return false
}
