package main

import (
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// byMembers measures publishing with three and with five members. Nodes that share a machine compete for it, so the costs
// per member say more than the rate does.
func byMembers(r *scaleRun) error {
	r.Caption = fmt.Sprintf("One subscription. Each line publishes messages of 1 KiB for %v. "+rssNote, r.length)
	r.Columns = []string{
		"members", "published/s", "CPU per message and member, µs", "bytes written per payload byte and member", "RSS, MiB",
	}
	for _, added := range [][]string{nil, {"d", "e"}} {
		err := r.withCluster(1<<10, func(l *load, p *posthouse) error {
			for _, name := range added {
				if err := p.addMember(name); err != nil {
					return err
				}
			}
			if err := p.command("cluster", "rebalance"); err != nil {
				return err
			}
			in, err := l.measure(func() (int, error) { return l.publish(noLimit, r.length) })
			if members := float64(len(p.nodes)); err == nil {
				r.add(fmt.Sprint(members), number(in.Rate), number(in.Cost/members), number(in.Written/members), number(in.RSS))
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// byOperation times the commands that copy all data.
func byOperation(r *scaleRun) error {
	const size = 1 << 10
	backlog := r.scaled(2_000_000)
	r.Caption = fmt.Sprintf("Three idle members with a backlog of %s JSON messages of 1 KiB. "+
		"Each line starts with an empty page cache.", commas(backlog))
	r.Columns = []string{"operation", "seconds", "payload MiB/s", "size of the result per payload byte"}
	return r.withCluster(size, func(l *load, p *posthouse) error {
		payload := float64(backlog) * size
		backup, restored := filepath.Join(p.dir, "backup"), filepath.Join(p.dir, "restored")
		command := func(args ...string) func() error { return func() error { return p.command(args...) } }
		for _, step := range []struct {
			name, result string
			run          func() error
		}{
			{"publish", filepath.Join(p.dir, "a"), func() error { return r.fill(l, backlog) }},
			{"`backup create`", backup, command("backup", "create", backup)},
			{"`backup verify`", "", command("backup", "verify", backup)},
			{"`backup restore`", restored, command("backup", "restore", backup, "--node=restored", "--data="+restored)},
			{"`cluster add`", filepath.Join(p.dir, "d"), func() error { return p.addMember("d") }},
			{"`cluster remove`", "", command("cluster", "remove", "d", "--yes")},
		} {
			if err := p.evict(); err != nil {
				return err
			}
			start := time.Now()
			if err := step.run(); err != nil {
				return err
			}
			elapsed, result := time.Since(start), ""
			if step.result != "" {
				result = number(float64(diskSize(step.result)) / payload)
			}
			r.add(step.name, seconds(elapsed), number(payload/(1<<20)/elapsed.Seconds()), result)
		}
		return nil
	})
}

// addMember starts a node with the settings of the first one, and waits until it is a voter.
func (p *posthouse) addMember(name string) error {
	ports, api := freePorts(), freePorts()[0]
	amqp, raft, router := ports[0], ports[1], ports[2]
	own := []string{
		"--node=" + name, "--data=" + filepath.Join(p.dir, name), "--amqp.listen=" + loopback(amqp), "--admin.listen=" + loopback(api),
		fmt.Sprintf("--cluster.nodes=name=%s,raft=%s,router=%s", name, loopback(raft), loopback(router)),
	}
	if err := p.add(nil, slices.Concat(p.nodes[0].args, own)...); err != nil {
		return err
	}
	// The command is refused until the node listens.
	return p.await(timeout, func() error {
		return p.command("cluster", "add", fmt.Sprintf("%s=127.0.0.1:%d:%d", name, raft, router))
	})
}

// command runs the posthouse command against the first node.
func (p *posthouse) command(args ...string) error {
	cmd := exec.Command(p.nodes[0].args[0], args...)
	cmd.Env = append(os.Environ(), "POSTHOUSE_API="+p.api[0].URL)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("posthouse %s: %w\n%s", strings.Join(args, " "), err, out)
	}
	return nil
}

// diskSize returns the size of a file, or of the files in a directory without the node's reserve.
func diskSize(path string) (size int64) {
	filepath.WalkDir(path, func(_ string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() && d.Name() != "reserve" {
			if info, err := d.Info(); err == nil { // the node may have deleted the file meanwhile
				size += info.Size()
			}
		}
		return nil
	})
	return size
}
