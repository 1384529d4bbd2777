package main

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
)

// table is the result of one row of scale.
type table struct {
	Row     string     `json:"row"`
	System  string     `json:"system"`
	Caption string     `json:"caption"`
	Columns []string   `json:"columns"`
	Lines   [][]string `json:"lines"`
	Error   string     `json:"error,omitempty"` // why the remaining lines are missing
}

func (t *table) add(cells ...string) {
	t.Lines = append(t.Lines, cells)
	progress("%s, %s: %s", t.Row, t.System, strings.Join(cells, " | "))
}

func (t *table) printMarkdown() {
	fmt.Printf("%s\n\n| %s |\n", t.Caption, strings.Join(t.Columns, " | "))
	fmt.Println("|" + strings.Repeat("---:|", len(t.Columns)))
	for _, cells := range t.Lines {
		fmt.Printf("| %s |\n", strings.Join(cells, " | "))
	}
	fmt.Println()
}

// scaleRun is one row of scale with one binary.
type scaleRun struct {
	table
	*options
	system *system
}

var scaleRows = []struct {
	name string
	run  func(*scaleRun) error
}{
	{"backlog", byBacklog}, {"subscriptions", bySubscriptions}, {"size", bySize}, {"restart", restart},
	{"members", byMembers}, {"operations", byOperation},
}

// scale runs the selected rows, and prints each table when it is complete.
func scale(o *options, systems []*system) (failed error) {
	var tables []table
	for _, row := range scaleRows {
		for _, s := range systems {
			if !o.run.MatchString(row.name) {
				continue
			}
			r := &scaleRun{table{Row: row.name, System: s.name}, o, s}
			if err := row.run(r); err != nil {
				r.Error, failed = err.Error(), errors.New("some rows failed; see above")
				progress("%s, %s: FAILED: %v", row.name, s.name, err)
			}
			if len(systems) > 1 {
				r.Caption = s.name + ": " + r.Caption
			}
			if tables = append(tables, r.table); !o.json {
				r.printMarkdown()
			}
		}
	}
	if tables == nil {
		return fmt.Errorf("-run %q matches no row; -help lists the rows", o.run)
	}
	if o.json {
		return errors.Join(failed, printJSON(tables))
	}
	return failed
}

const rssNote = "RSS is the peak of the largest node."

// scaled applies -fraction to a count.
func (r *scaleRun) scaled(n int) int { return max(1, int(float64(n)*r.fraction)) }

// withCluster calls f with a new cluster that has one subscription, and JSON bodies of the given size.
func (r *scaleRun) withCluster(size int, f func(l *load, p *posthouse) error) error {
	return contender{system: r.system}.withLoad(r.options, setup{}, r.Row, bench.JSONBodies(size), func(l *load) error {
		l.window = min(l.window, max(2, 64<<20/size))
		p := l.cluster.(*posthouse)
		if err := p.createTopic(1); err != nil {
			return err
		}
		return f(l, p)
	})
}

// fill publishes n messages, in steps so that it can show progress.
func (r *scaleRun) fill(l *load, n int) error {
	const step = 1_000_000
	for ; n > 0; n -= step {
		if _, err := l.publish(min(n, step), noLimit); err != nil {
			return err
		}
		if n > step {
			progress("%s, %s: filling the backlog, %s messages to go", r.Row, r.System, commas(n-step))
		}
	}
	return nil
}

// drain measures how fast the first subscriptions each consume n messages, after the first skip. It returns the rate of
// all deliveries together, and how long the links took to attach.
func drain(l *load, p *posthouse, subscriptions, skip, n int) (s sample, attach time.Duration, err error) {
	const linksPerConnection = 1000
	defer func() {
		p.disconnect()
		l.readers = nil
	}()
	for range subscriptions {
		l.newReader().count.Store(int64(skip))
	}
	var links []*receiverLink
	start := time.Now()
	for readers := range slices.Chunk(l.readers, linksPerConnection) {
		attached, err := p.attach(len(links), readers)
		if err != nil {
			return s, 0, err
		}
		links = append(links, attached...)
	}
	attach = time.Since(start)
	s, err = l.measure(func() (int, error) {
		for _, link := range links {
			link.request(n)
		}
		return subscriptions * n, l.waitReceived(skip + n)
	})
	if err == nil {
		err = l.verifyAll(min(subscriptions, 100), skip+n)
	}
	return s, attach, err
}

// byBacklog grows one backlog. At each level it publishes a batch, and then consumes as many of the oldest messages.
func byBacklog(r *scaleRun) error {
	batch := r.scaled(500_000)
	r.Caption = fmt.Sprintf("One subscription with a backlog of 128 B messages. Each line publishes %s more, "+
		"empties the page cache, and consumes as many of the oldest. "+rssNote, commas(batch))
	r.Columns = []string{
		"backlog", "published/s", "p99 latency, ms", "consumed/s", "bytes read from disk per payload byte", "RSS, MiB",
	}
	return r.withCluster(128, func(l *load, p *posthouse) error {
		if err := p.awaitBalance(); err != nil {
			return err
		}
		for i, millions := range []int{0, 1, 5, 10, 20} {
			backlog, consumed := millions*r.scaled(1_000_000), i*batch
			if err := r.fill(l, backlog+consumed-l.published); err != nil {
				return err
			}
			in, err := l.measure(func() (int, error) { return l.publish(batch, time.Hour) })
			if err == nil {
				err = p.evict()
			}
			if err != nil {
				return err
			}
			out, _, err := drain(l, p, 1, consumed, batch)
			if err != nil {
				return err
			}
			r.add(commas(backlog), number(in.Rate), number(in.P99), number(out.Rate), number(out.Read),
				number(max(in.RSS, out.RSS)))
		}
		return nil
	})
}

// bySubscriptions publishes to detached subscriptions of one topic, and then attaches a subscriber to each.
func bySubscriptions(r *scaleRun) error {
	deliveries := r.scaled(2_000_000)
	r.Caption = fmt.Sprintf("Subscriptions on one topic, with 1 KiB messages. They are detached while the "+
		"publisher runs. Then all attach at one node and consume up to %s messages in total. Above 50,000, "+
		"the nodes have a `memory` of 8 GiB instead of 1 GiB. "+rssNote,
		commas(deliveries))
	r.Columns = []string{
		"subscriptions", "time to create, s", "published/s", "bytes written per payload byte", "time to attach, s",
		"deliveries/s", "RSS, MiB",
	}
	counts := []int{1, 10, 100, 1000, 10_000, 100_000}
	for i := range counts {
		counts[i] = min(counts[i], r.scaled(100_000))
	}
	defer func() { r.serveFlags = nil }()
	for _, n := range slices.Compact(counts) {
		if n > 50_000 { // the default limit on links, which fits the default memory
			r.serveFlags = []string{"--amqp.max-node-links=150000", "--memory=8GiB"}
		}
		err := r.withCluster(1<<10, func(l *load, p *posthouse) error {
			if n >= 1000 { // smaller runs end before the leaders move
				if err := p.awaitBalance(); err != nil {
					return err
				}
			}
			start := time.Now()
			if err := p.createTopic(n); err != nil {
				return err
			}
			create := time.Since(start)
			in, err := l.measure(func() (int, error) { return l.publish(noLimit, r.length) })
			if err != nil {
				return err
			}
			out, attach, err := drain(l, p, n, 0, min(l.published, max(1, deliveries/n)))
			if err == nil {
				r.add(commas(n), seconds(create), number(in.Rate), number(in.Written), seconds(attach),
					number(out.Rate), number(max(in.RSS, out.RSS)))
			}
			return err
		})
		if err != nil {
			return fmt.Errorf("%s subscriptions: %w", commas(n), err)
		}
	}
	return nil
}

// bySize publishes for a fixed time, and then consumes the backlog.
func bySize(r *scaleRun) error {
	r.Caption = fmt.Sprintf("One subscription. Each line publishes for %v with at most 64 MiB unconfirmed, "+
		"empties the page cache, and consumes the backlog. "+rssNote, r.length)
	r.Columns = []string{
		"size", "published/s", "published MiB/s", "bytes written per payload byte", "consumed/s", "consumed MiB/s",
		"RSS, MiB",
	}
	for _, size := range []int{16, 128, 1 << 10, 16 << 10, 256 << 10, 1 << 20, 16 << 20} {
		name := fmt.Sprint(size, " B")
		if size >= 1<<20 {
			name = fmt.Sprint(size>>20, " MiB")
		} else if size >= 1<<10 {
			name = fmt.Sprint(size>>10, " KiB")
		}
		err := r.withCluster(size, func(l *load, p *posthouse) error {
			in, err := l.measure(func() (int, error) { return l.publish(noLimit, r.length) })
			if err == nil {
				err = p.evict()
			}
			if err != nil {
				return err
			}
			out, _, err := drain(l, p, 1, 0, l.published)
			if mib := float64(size) / (1 << 20); err == nil {
				r.add(name, number(in.Rate), number(in.Rate*mib), number(in.Written), number(out.Rate),
					number(out.Rate*mib), number(max(in.RSS, out.RSS)))
			}
			return err
		})
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

// restart stops all nodes at once and starts them with an empty page cache. The kill comes first, right after the load,
// so that the nodes have a log to replay.
func restart(r *scaleRun) error {
	const size = 1 << 10
	backlog := r.scaled(10_000_000)
	r.Caption = fmt.Sprintf("All three nodes restart with an empty page cache and a backlog of %s messages of 1 KiB "+
		"(%s GB). Times are seconds since the start of the processes.",
		commas(backlog), number(float64(backlog)*size/1e9))
	r.Columns = []string{"stopped by", "ready", "first publish confirmed", "first message delivered", "RSS, MiB"}
	return r.withCluster(size, func(l *load, p *posthouse) error {
		if err := r.fill(l, backlog); err != nil {
			return err
		}
		for i, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGTERM} {
			p.disconnect()
			stopAll(signal, p.nodes...)
			err := p.evict()
			start := time.Now()
			for _, node := range p.nodes {
				err = errors.Join(err, node.start())
			}
			cells := []string{[]string{"SIGKILL", "SIGTERM"}[i]}
			for _, step := range []func() error{
				func() error { return p.await(10*timeout, p.ready) },
				func() error { return r.fill(l, 1) },
				func() error { return receiveOne(l, p, i) },
			} {
				if err == nil {
					err = step()
				}
				cells = append(cells, seconds(time.Since(start)))
			}
			if err == nil {
				cells = append(cells, number(float64(p.rss())/(1<<20)))
				err = l.verifyAll(1, i+1)
			}
			if err != nil {
				return err
			}
			r.add(cells...)
		}
		return nil
	})
}

// receiveOne consumes the message after the first skip.
func receiveOne(l *load, p *posthouse, skip int) error {
	defer func() { l.readers = nil }()
	l.newReader().count.Store(int64(skip))
	links, err := p.attach(0, l.readers)
	if err != nil {
		return err
	}
	links[0].request(1)
	return l.waitReceived(skip + 1)
}

func seconds(d time.Duration) string { return fmt.Sprintf("%.2f", d.Seconds()) }
