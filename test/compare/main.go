// Command compare measures Posthouse beside NATS and RabbitMQ, on three local nodes each. Its subcommand scale measures
// Posthouse alone as the backlog, the number of subscriptions and the message size grow. See test/README.md.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

type options struct {
	scale    bool // the subcommand
	run      *regexp.Regexp
	systems  []string
	binaries []string
	rounds   int
	length   time.Duration
	window   int
	fraction float64
	json     bool
	chart    string
	profile  string
	dir      string

	serveFlags []string // additional flags for Posthouse; set by a row, not by the user
}

const help = `usage: make bench-compare ARGS='[FLAG...]'   or   go -C test/compare run . [FLAG...]
       make bench-scale ARGS='[FLAG...]'     or   go -C test/compare run . scale [FLAG...]

Relative paths start at the root of the checkout.

examples:
  -run publish/1KiB/json -systems posthouse,nats-fsync
  -run replay -systems posthouse -posthouse .,/tmp/posthouse-before -profile /tmp/profiles
  scale -run backlog -fraction 0.1
`

func parseFlags() (*options, error) {
	o := &options{}
	run := flag.String("run", "", "run only the rows that match this `regexp`")
	systems := flag.String("systems", strings.Join(kinds, ","), "the `list` of systems; scale runs only Posthouse")
	flag.Func("posthouse", "a `list` of Posthouse binaries, in which . is built from this checkout (default .)",
		func(list string) error {
			o.binaries = append(o.binaries, strings.Split(list, ",")...)
			return nil
		})
	flag.IntVar(&o.rounds, "rounds", 3, "runs per row and system; failover rows run 3 times as often, and scale runs once")
	flag.DurationVar(&o.length, "time", 3*time.Second, "the length of a run; the sustained row takes 15 times as long")
	flag.IntVar(&o.window, "window", 1000, "unconfirmed messages of the publisher")
	flag.Float64Var(&o.fraction, "fraction", 1, "scale: multiplies the backlogs and the numbers of subscriptions")
	quick := flag.Bool("quick", false, "only check that each row works: -rounds 1 -time 200ms -fraction 0.002")
	format := flag.String("output", "text", "text (Markdown for scale) or json")
	flag.StringVar(&o.chart, "chart", "", "draw the comparison in this SVG `file`")
	flag.StringVar(&o.profile, "profile", "", "save Posthouse's CPU and allocation profiles in this `directory`")
	flag.StringVar(&o.dir, "dir", os.TempDir(), "the `directory` for the nodes' data, which must be on a disk")
	flag.Usage = func() {
		fmt.Fprintln(os.Stderr, help+"\nrows:")
		for _, r := range allRows() {
			fmt.Fprintf(os.Stderr, "  %-30s %s\n", r.name, strings.Join(r.kinds, ", "))
		}
		fmt.Fprintln(os.Stderr, "\nrows of scale: backlog, subscriptions, size, restart, members, operations\n\nflags:")
		flag.PrintDefaults()
	}
	args := os.Args[1:]
	if o.scale = len(args) > 0 && args[0] == "scale"; o.scale {
		args = args[1:]
	}
	flag.CommandLine.Parse(args)
	if *quick {
		o.rounds, o.length, o.fraction = 1, 200*time.Millisecond, 0.002
		o.binaries = nil
		flag.CommandLine.Parse(args) // explicit flags override -quick
	}
	o.systems, o.json = strings.Split(*systems, ","), *format == "json"
	if o.scale {
		o.systems = []string{kindPosthouse}
	}
	if o.binaries == nil {
		o.binaries = []string{"."}
	}
	var err error
	switch o.run, err = regexp.Compile(*run); {
	case err != nil:
		return nil, fmt.Errorf("-run: %w", err)
	case flag.NArg() > 0:
		return nil, fmt.Errorf("unexpected argument %q; the only subcommand is scale, before the flags", flag.Arg(0))
	case !o.json && *format != "text":
		return nil, fmt.Errorf("-output %q: want text or json", *format)
	case o.rounds < 1 || o.window < 1 || o.length <= 0 || o.fraction <= 0:
		return nil, errors.New("-rounds, -window, -time and -fraction must be positive")
	case o.scale && o.chart != "":
		return nil, errors.New("-chart: scale draws no chart")
	}
	return o, nil
}

func main() {
	runtime.LockOSThread()  // see process.start
	debug.SetGCPercent(400) // the clients share the cores with the nodes
	o, err := parseFlags()
	if err != nil {
		fmt.Fprintln(os.Stderr, "compare:", err)
		os.Exit(2)
	}
	if err := run(o); err != nil {
		fmt.Fprintln(os.Stderr, "compare:", err)
		os.Exit(1)
	}
}

func run(o *options) error {
	if err := prepare(o); err != nil {
		return err
	}
	cleanUp := func() {
		starting.Lock() // never unlocked, so that no node starts afterwards
		for p := range running.Range {
			stopAll(syscall.SIGKILL, p.(*process))
		}
		os.RemoveAll(o.dir)
	}
	defer cleanUp()
	interrupt := make(chan os.Signal, 1)
	signal.Notify(interrupt, os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	go func() {
		<-interrupt
		interrupted.Store(true)
		cleanUp()
		os.Exit(130)
	}()

	systems, err := findSystems(o)
	if err != nil {
		return err
	}
	if o.scale {
		return scale(o, systems)
	}
	rep, err := compare(o, systems)
	if err != nil {
		return err
	}
	if o.json {
		err = printJSON(rep)
	} else {
		rep.print(os.Stdout)
	}
	if o.chart != "" {
		err = errors.Join(err, os.WriteFile(o.chart, rep.chart(), 0o666))
	}
	if slices.ContainsFunc(rep.Results, func(r result) bool { return r.Error != "" }) {
		err = errors.Join(err, errors.New("some runs failed; see above"))
	}
	return err
}

// prepare changes to the root of the checkout, and replaces o.dir with a new directory inside it.
func prepare(o *options) error {
	root, err := output("go", "list", "-m", "-f", "{{.Dir}}", "github.com/posthouse/posthouse")
	if err != nil {
		return fmt.Errorf("run this program inside a Posthouse checkout: %w", err)
	}
	if err := os.Chdir(root); err != nil {
		return err
	}
	if o.profile != "" {
		if err := os.MkdirAll(o.profile, 0o777); err != nil {
			return err
		}
	}
	var fs unix.Statfs_t
	if unix.Statfs(o.dir, &fs) == nil && fs.Type == unix.TMPFS_MAGIC {
		return fmt.Errorf("-dir %s is in memory, where fsync costs nothing; name a directory on a disk", o.dir)
	}
	if o.dir, err = filepath.Abs(o.dir); err == nil {
		o.dir, err = os.MkdirTemp(o.dir, "posthouse-compare-")
	}
	return err
}

func printJSON(v any) error {
	e := json.NewEncoder(os.Stdout)
	e.SetIndent("", "  ")
	return e.Encode(v)
}

var (
	started     = time.Now()
	interrupted atomic.Bool
)

// progress prints a line to standard error, after the elapsed time.
func progress(format string, args ...any) {
	if interrupted.Load() {
		return // the run fails because its nodes are killed
	}
	seconds := int(time.Since(started).Seconds())
	fmt.Fprintf(os.Stderr, "%2d:%02d %s\n", seconds/60, seconds%60, fmt.Sprintf(format, args...))
}
