//go:build e2e && external

package stock

import (
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

const (
	tutorials = "deploy/docs/tutorials/"
	guides    = "deploy/docs/clients/"
	printed   = "printed" // in place of a page: the program comes from `posthouse sub --print`
)

// consumer is a program of the documentation that receives messages.
type consumer struct {
	program
	work    string // the start of the statement that stands for its work; the test's job runs before that
	body    string // an expression for the message's body there
	queue   bool   // it names no subscription, so only a queue gives it a backlog
	crashes bool   // a failing job ends it
	billsAt string // for the replay tutorial's programs, which take JSON: the tax rate
}

var consumers = []consumer{
	{program: program{guides + "go.md", "billing/main.go"}, work: `fmt.Printf(`, body: "d.Body"},
	{program: program{printed, "subscribe/main.go"}, work: `fmt.Printf(`, body: "d.Body"},
	{program: program{printed, "subscribe.py"}, work: `print(`, body: "body", crashes: true},
	{program: program{guides + "go-amqp.md", "subscribe/main.go"}, work: `fmt.Printf("received`, body: "m.GetData()"},
	{program: program{guides + "python.md", "subscribe.py"}, work: `print("received`, body: "body"},
	{program: program{guides + "uamqp.md", "subscribe.py"}, work: `print("received`, body: "str(message)"},
	{program: program{tutorials + "first-message.md", "subscribe/main.go"}, work: `fmt.Printf(`, body: "d.Body", queue: true, crashes: true},
	{program: program{tutorials + "first-message.md", "subscribe.py"}, work: `print("rec`, body: "message.body", queue: true, crashes: true},
	{program: program{tutorials + "notifications.md", "subscribe/main.go"}, work: `fmt.Printf("received`, body: "d.Body", crashes: true},
	{program: program{tutorials + "notifications.md", "subscribe.py"}, work: `print("received`, body: "message.body", crashes: true},
	{program: program{tutorials + "work-queue.md", "work/main.go"}, work: `fmt.Printf("%s: printed`, body: "d.Body", queue: true},
	{program: program{tutorials + "work-queue.md", "work.py"}, work: `print(f"{job}: printed`, body: "job", queue: true, crashes: true},
	{program: program{tutorials + "replay.md", "bill/main.go"}, work: `fmt.Printf(`, body: "d.Body", billsAt: "20"},
	{program: program{tutorials + "replay.md", "bill.py"}, work: `print(`, body: "message.body", crashes: true, billsAt: "20"},
	{program: program{tutorials + "failover.md", "subscribe/main.go"}, work: `fmt.Println(order, "billed`, body: "d.Body"},
	{program: program{tutorials + "failover.md", "subscribe.py"}, work: `print(order, "billed`, body: "order", crashes: true},
}

// jobs returns message bodies. The kinds "slow" and "poison" have a meaning; see testdata/hooks.go.
func (c consumer) jobs(kind string, count int) []string {
	if c.billsAt != "" {
		return numbered(`{"order": %d, "net": 100, "kind": "`+kind+`"}`, count)
	}
	return numbered("order-%d-"+kind, count)
}

// create creates the consumer's queue or subscription.
func (c consumer) create(t *testing.T, s *site) {
	if c.queue {
		s.createQueue(t, c.name())
		return
	}
	s.run(t, "subscription", "create", c.name(), c.name(), "--max-messages", "1000") // one tutorial asks for five
}

// start adds the test's job to the program, and starts it.
func (c consumer) start(t *testing.T, s *site) *process {
	job := "if err := doJob(%s); err != nil { return err }; "
	switch {
	case c.isPython():
		job = "do_job(%s); "
	case c.crashes:
		job = "if err := doJob(%s); err != nil { panic(err) }; "
	}
	source := c.source(t, s)
	if n := strings.Count(source, c.work); n != 1 {
		t.Fatalf("the program has %d statements that start with %q; update the list of consumers", n, c.work)
	}
	command := c.build(t, strings.Replace(source, c.work, fmt.Sprintf(job, c.body)+c.work, 1))
	if c.billsAt != "" {
		command = append(command, c.billsAt)
	}
	return s.start(t, command...)
}

// workThroughOutage lets the outage begin during a slow job, with a backlog behind it.
func (c consumer) workThroughOutage(t *testing.T, s *site, o *outage) {
	first, backlog, later := c.jobs("first", 1), slices.Concat(c.jobs("slow", 3), c.jobs("quick", 20)), c.jobs("later", 5)
	c.create(t, s)
	p := c.start(t, s)
	s.publish(t, c.name(), first)
	p.awaitLines("done: ", first)

	o.awaitOthers()
	s.publish(t, c.name(), backlog)
	p.awaitLines("started: ", backlog[:1])
	o.awaitStart()
	o.awaitEnd()

	s.publish(t, c.name(), later)
	p.awaitLines("done: ", slices.Concat(backlog, later))
	s.awaitEmpty(t, c.name())
}

// publisher is a program of the documentation that sends its arguments, or counts "order 1", "order 2" by itself.
type publisher struct {
	program
	mayGiveUp bool // it does not retry, so a long outage may end it with an error
}

var publishers = []publisher{
	{program: program{guides + "go-amqp.md", "publish/main.go"}},
	{program: program{guides + "python.md", "publish.py"}},
	{program: program{guides + "uamqp.md", "publish.py"}},
	{program: program{tutorials + "failover.md", "publish/main.go"}},
	{program: program{tutorials + "failover.md", "publish.py"}},
	// The next two tutorials have the same publishers as the first.
	{program: program{tutorials + "first-message.md", "publish/main.go"}, mayGiveUp: true},
	{program: program{tutorials + "first-message.md", "publish.py"}, mayGiveUp: true},
}

// publishThroughOutage checks that each order that the program reports as accepted is stored once, and in order.
func (pub publisher) publishThroughOutage(t *testing.T, s *site, o *outage) {
	orders := numbered("order %d", 2000)
	s.run(t, "subscription", "create", pub.name(), pub.name())
	command := pub.build(t, pub.source(t, s))

	o.awaitOthers()
	p := s.start(t, append(command, orders...)...)
	p.await("accepted")
	p.holdUntil(o)
	o.awaitEnd()

	accepted := func() int { return len(acceptedLine.FindAllString(p.output(), -1)) }
	want := accepted() + 10
	eventually(t, "the program does not continue", func() bool { return accepted() >= want || p.hasExited() })
	if p.hasExited() {
		hasFinished := accepted() == len(orders)
		hasGivenUp := pub.mayGiveUp && !p.cmd.ProcessState.Success()
		if !hasFinished && !hasGivenUp {
			t.Errorf("the program has ended with %v after %d orders", p.cmd.ProcessState, accepted())
		}
	}
	p.kill()
	stored := orderText.FindAllString(s.run(t, "subscription", "export", pub.name()), -1)
	if len(stored) < accepted() || !slices.Equal(stored, numbered("order %d", len(stored))) {
		t.Errorf("%d orders were accepted, but these are stored: %q", accepted(), stored)
	}
}

var (
	acceptedLine = regexp.MustCompile(`(?m)^(accepted: |order \d+ accepted at )`)
	orderText    = regexp.MustCompile(`order \d+`)
	nameLiteral  = regexp.MustCompile(`(["/])(?:orders|invoices|billing)"`)
	urlLiteral   = regexp.MustCompile(`"[^"\n]*127\.0\.0\.1:[^"\n]*"`)
)

// program is a file that a page shows or links to.
type program struct{ page, file string }

func (p program) isPython() bool { return path.Ext(p.file) == ".py" }

// name returns the name of the program's test, address and subscription, such as "work-queue-work-py".
func (p program) name() string {
	return strings.NewReplacer("/main.", "-", ".", "-").Replace(strings.TrimSuffix(path.Base(p.page), ".md") + "-" + p.file)
}

func (p program) source(t *testing.T, s *site) string {
	if p.page == printed {
		language := "go"
		if p.isPython() {
			language = "python"
		}
		return s.run(t, "sub", "orders", "--durable", "billing", "--url", "amqp://127.0.0.1:5672", "--print", language)
	}
	source, found := testenv.Programs(t, p.page)[p.file]
	if !found {
		t.Fatalf("%s has no program %s", p.page, p.file)
	}
	return source
}

var (
	buildMu    sync.Mutex
	programDir string // has the Go programs, which all scenarios share
)

// build returns the command that runs source, with names of its own and the nodes' addresses from the environment.
func (p program) build(t *testing.T, source string) []string {
	source = nameLiteral.ReplaceAllString(source, "${1}"+p.name()+`"`)
	source = urlLiteral.ReplaceAllString(source, "expand($0)")
	source = strings.NewReplacer("127.0.0.1:", "$NODE_", "const urls", "var urls").Replace(source)
	dir := t.TempDir()
	write := func(name, content string) string {
		file := filepath.Join(dir, name)
		check(t, os.WriteFile(file, []byte(content), 0o600))
		return file
	}
	if p.isPython() {
		return []string{python, write(p.file, read(t, testdata("hooks.py"))+source)}
	}

	buildMu.Lock()
	defer buildMu.Unlock()
	binary := filepath.Join(programDir, p.name())
	if _, err := os.Stat(binary); err == nil {
		return []string{binary}
	}
	hooks := write("hooks.go", read(t, testdata("hooks.go")))
	build := exec.Command("go", "build", "-ldflags=-s -w", "-o", binary, write("main.go", source), hooks)
	build.Dir = testenv.Root()
	if output, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build the program: %v\n%s", err, output)
	}
	return []string{binary}
}
