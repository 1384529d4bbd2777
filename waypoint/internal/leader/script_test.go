package leader

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/posthouse/posthouse/router/common/model"
)

// The scripts in testdata tell stories about one shard. A block has one command per line, and after "----" what the routers
// receive and the queries print. The leader runs until it is idle after each command. Messages are named by their seqs, from
// 1 on, and a list of them is written as seq=(1-3,7). The runner checks the payload of every delivery, and that
// it has an age exactly if the message has a TTL.
//
// Commands that set a story up:
//
//	variants NAME...      runs it once for each name, with the same output; see variantNames
//	show [acks]           also prints the acknowledgements of stored publishes
//
// Meta and operators, where sub defaults to the first subscription and LIMIT is as in a manifest:
//
//	subscribe sub=NAME [address=news] [owner=me] [shared] [LIMIT=VALUE...]
//	set-limits [sub=NAME] [LIMIT=VALUE...]      replaces all limits
//	unsubscribe [sub=NAME] | unsubscribe-empty [sub=NAME]      the second is refused if there is a backlog
//	delete [sub=NAME] | undelete [sub=NAME]      keeps the backlog meanwhile
//	dead-letter-address [name=ADDRESS] [fails=ERROR]
//
// Routers, which connect when they are first used and again after they have lost their session:
//
//	publish [address=news] [count=N] [key=(K,...)] [size=BYTES | ttl=(D,...) | delay=(D,...) | group=(G,...) | only-for=(SUB,...)]
//	attach consumer=NAME [sub=NAME] [router=NAME] [gen=N] [credit=N]      the router defaults to the consumer's name
//	reattach consumer=NAME [credit=N] [holds=SEQS] [parked=SEQS] [active] [gaps-omitted]
//	credit consumer=NAME limit=N [drain] [acks-may-wait]      limit counts from the attach on
//	detach consumer=NAME
//	ack | reject | release | modify | fail | time-out consumer=NAME seq=SEQS [attempts=N] [undeliverable] [uncounted] [delay-ms=N]
//	omit-gap consumer=NAME seq=SEQS       the router has sent these messages without their gap reports
//	connect router=NAME [no-window] | disconnect router=NAME | restart router=NAME | window router=NAME bytes=N
//
// Raft and time:
//
//	hold | commit      holds proposals back; applies them
//	failover
//	advance DURATION | set-clock-back DURATION
//	jump DURATION | confirm-jump  records a pending jump of the wall clock; makes it effective
//
// Queries:
//
//	backlog [sub=NAME]        the messages in it, and the drops by cause
//	browse [sub=NAME]         the messages that a queue browser gets
//	stats [sub=NAME] FIELD...  see script.stats
//	commands                  how many were applied since the last such query
//
// script_drops_test.go has the commands for dropped messages.
//
// -rewrite updates the output. Read the difference: it is the test.

// TestScripts runs the scripts that belong to no guarantee. The name of any other starts with its guarantee, as in g04_.
func TestScripts(t *testing.T) { runScripts(t, "") }

func TestG03Scripts(t *testing.T) { runScripts(t, "g03_") }
func TestG04Scripts(t *testing.T) { runScripts(t, "g04_") }
func TestG06Scripts(t *testing.T) { runScripts(t, "g06_") }
func TestG14Scripts(t *testing.T) { runScripts(t, "g14_") }
func TestG16Scripts(t *testing.T) { runScripts(t, "g16_") }
func TestG17Scripts(t *testing.T) { runScripts(t, "g17_") }
func TestG18Scripts(t *testing.T) { runScripts(t, "g18_") }

var (
	// guaranteePrefix has only the guarantees with a test above, so that TestScripts runs the scripts of any other.
	guaranteePrefix = regexp.MustCompile(`^g(03|04|06|14|16|17|18)_`)
	variantsLine    = regexp.MustCompile(`(?m)^variants (.*)$`)
)

// variantNames lists the ways to run a script. The first of each line is the default.
var variantNames = []string{
	"cached", "uncached", // whether the leader keeps recent messages in memory
	"exclusive", "shared", // the kind of all subscriptions
	"other-replica", "same-replica", "same-leader", // which leader follows a failover
}

func runScripts(t *testing.T, prefix string) {
	paths, _ := filepath.Glob("testdata/*/*")
	paths = slices.DeleteFunc(paths, func(path string) bool { return guaranteePrefix.FindString(filepath.Base(path)) != prefix })
	if len(paths) == 0 {
		t.Fatalf("no script has the prefix %q", prefix)
	}
	for _, path := range paths {
		name := strings.TrimPrefix(filepath.ToSlash(path), "testdata/")
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		line := variantsLine.FindSubmatch(text)
		if line == nil {
			t.Run(name, func(t *testing.T) { runScript(t, path, "") })
			continue
		}
		for variant := range strings.FieldsSeq(string(line[1])) {
			if !slices.Contains(variantNames, variant) {
				t.Fatalf("%s has the unknown variant %q", path, variant)
			}
			t.Run(name+"/"+variant, func(t *testing.T) { runScript(t, path, variant) })
		}
	}
}

func runScript(t *testing.T, path, variant string) {
	s := &script{variant: variant, mover: new(fakeMover), subs: map[string]uint64{}, consumers: map[string]*scriptConsumer{}}
	configure := func(c *Config) {
		c.Mover = s.mover
		c.DropAllowance = s.allowance.Load
		c.DropQuota = func(string) uint64 { return cmp.Or(s.quota.Load(), model.Unlimited) }
		if variant == "uncached" {
			c.CacheBytes = 1
		}
	}
	withShard(t, configure, func(t *testing.T, ts *testShard) {
		s.ts = ts
		datadriven.RunTest(t, path, func(t *testing.T, block *datadriven.TestData) string {
			s.output = nil
			s.run(newCommand(t, block.Pos, block.Cmd, block.CmdArgs))
			for line := range strings.Lines(block.Input) {
				name, args, err := datadriven.ParseLine(strings.TrimSpace(line))
				if err != nil {
					block.Fatalf(t, "%v", err)
				}
				s.run(newCommand(t, block.Pos, name, args))
			}
			return strings.Join(s.output, "\n")
		})
	})
}

// command is one line of a script. Reading an argument removes it, so that a misspelled one is left over.
type command struct {
	t    *testing.T
	pos  string
	name string
	args []datadriven.CmdArg
}

func newCommand(t *testing.T, pos, name string, args []datadriven.CmdArg) *command {
	return &command{t: t, pos: pos, name: name, args: slices.Clone(args)}
}

func (c *command) check(err error) {
	if err != nil {
		c.t.Fatalf("%s: %s: %v", c.pos, c.name, err)
	}
}

func (c *command) take(key string) (values []string, ok bool) {
	i := slices.IndexFunc(c.args, func(arg datadriven.CmdArg) bool { return arg.Key == key })
	if i < 0 {
		return nil, false
	}
	values = c.args[i].Vals
	c.args = slices.Delete(c.args, i, i+1)
	return values, true
}

func (c *command) flag(key string) bool {
	_, ok := c.take(key)
	return ok
}

func (c *command) list(key string) []string {
	values, _ := c.take(key)
	return values
}

// words returns the remaining arguments, which have no values.
func (c *command) words() (words []string) {
	for _, arg := range c.args {
		words = append(words, arg.String())
	}
	c.args = nil
	return words
}

func (c *command) text(key, fallback string) string {
	return cmp.Or(strings.Join(c.list(key), ","), fallback)
}

func (c *command) number(key string, fallback uint64) uint64 {
	return c.parseNumber(c.text(key, fmt.Sprint(fallback)))
}

func (c *command) parseNumber(text string) uint64 {
	n, err := strconv.ParseUint(text, 10, 64)
	c.check(err)
	return n
}

func (c *command) parseDuration(text string) time.Duration {
	d, err := time.ParseDuration(text)
	c.check(err)
	return d
}

// duration returns the command's only argument.
func (c *command) duration() time.Duration { return c.parseDuration(strings.Join(c.words(), " ")) }

func (c *command) seqs(key string) (list []uint64) {
	for _, value := range c.list(key) {
		from, through, _ := strings.Cut(value, "-")
		list = append(list, span(c.parseNumber(from), c.parseNumber(cmp.Or(through, from)))...)
	}
	return list
}

func (c *command) limits() (limits model.Limits) {
	for _, field := range model.LimitFields() {
		if text := c.text(field.Name, ""); text != "" {
			c.check(field.Set(&limits, text))
		}
	}
	if text := c.text("overflow", ""); text != "" {
		c.check(limits.Overflow.UnmarshalText([]byte(text)))
	}
	return limits
}
