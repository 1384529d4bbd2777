package faultfs

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/posthouse/posthouse/storage/internal/disk"
)

// Controller executes the line-based commands with which a test injects disk and clock faults into another process:
//
//	fail class=segment op=sync err=EIO [skip=N] [times=N]
//	hang class=segment,small op=sync [for=3s]   without "for", until "release"
//	slow class=segment op=sync by=200ms [times=N]
//	free 1000000 | free off                     set the reported and enforced free bytes
//	max-free 1000000                            like free, but removing files never raises the free bytes above it
//	crash at=append.synced [skip=N]             kill the process at a crash point
//	clock 1h | clock -3s | clock 0s             offset the wall clock
//	release                                     end the hangs that have no "for"
//	clear                                       remove all faults and release; the free bytes stay as they are
//	hits                                        return the number of operations that faults have affected
//
// class is a comma-separated list. Omitting class or op matches all. The response is one line: "ok", a number, or
// "error: ...".
type Controller struct {
	fs *FS
	// Schedules a crash at a crash point, ignoring the first skip times that the point is reached.
	Crash func(point string, skip int)
	Clock func(off time.Duration)
	hangs []func()
}

// NewController returns a Controller for fs. The Controller is not safe for concurrent use.
func NewController(fs *FS, crash func(point string, skip int), clock func(off time.Duration)) *Controller {
	return &Controller{fs: fs, Crash: crash, Clock: clock}
}

var errnos = map[string]error{
	"EIO": syscall.EIO, "ENOSPC": syscall.ENOSPC, "EDQUOT": syscall.EDQUOT, "EROFS": syscall.EROFS,
}

// Do runs one command and returns the response.
func (c *Controller) Do(line string) string {
	words := strings.Fields(line)
	if len(words) == 0 {
		return "error: empty command"
	}
	response, err := c.do(words[0], words[1:])
	if err != nil {
		return "error: " + err.Error()
	}
	return response
}

func (c *Controller) do(verb string, words []string) (string, error) {
	switch verb {
	case "free", "max-free":
		return "ok", c.free(words, verb == "max-free")
	case "clock":
		return "ok", c.clock(words)
	case "clear":
		c.fs.Clear()
		fallthrough
	case "release":
		c.release()
		return "ok", nil
	case "hits":
		return strconv.Itoa(c.fs.Hits()), nil
	}
	o, err := parseOptions(words)
	if err != nil {
		return "", err
	}
	switch {
	case verb == "crash" && o.at != "":
		c.Crash(o.at, o.fault.Skip)
	case verb == "fail" && o.fault.Err != nil, verb == "slow" && o.fault.Delay > 0:
		c.fs.Inject(o.fault)
	case verb == "hang":
		c.hang(o)
	default:
		return "", fmt.Errorf("%s %s: unknown command or missing option", verb, strings.Join(words, " "))
	}
	return "ok", nil
}

func (c *Controller) free(words []string, capped bool) error {
	if len(words) != 1 {
		return fmt.Errorf("free takes a number of bytes, or off")
	}
	if words[0] == "off" {
		c.fs.SetFree(-1)
		return nil
	}
	n, err := strconv.ParseInt(words[0], 10, 64)
	switch {
	case err != nil:
	case capped:
		c.fs.CapFree(n)
	default:
		c.fs.SetFree(n)
	}
	return err
}

func (c *Controller) clock(words []string) error {
	if len(words) != 1 {
		return fmt.Errorf("clock takes an offset")
	}
	off, err := time.ParseDuration(words[0])
	if err == nil {
		c.Clock(off)
	}
	return err
}

func (c *Controller) hang(o options) {
	gate := make(chan struct{})
	o.fault.Hang = gate
	remove := c.fs.Inject(o.fault)
	release := func() {
		remove()
		close(gate)
	}
	if o.hangFor > 0 {
		time.AfterFunc(o.hangFor, release)
		return
	}
	c.hangs = append(c.hangs, release)
}

func (c *Controller) release() {
	for _, release := range c.hangs {
		release()
	}
	c.hangs = nil
}

type options struct {
	fault   Fault
	at      string
	hangFor time.Duration
}

func parseOptions(words []string) (o options, err error) {
	for _, w := range words {
		name, value, _ := strings.Cut(w, "=")
		switch name {
		case "class":
			o.fault.Classes, err = parseClasses(value)
		case "op":
			o.fault.Op, err = parseOp(value)
		case "err":
			if o.fault.Err = errnos[value]; o.fault.Err == nil {
				err = fmt.Errorf("unknown error %q", value)
			}
		case "skip":
			o.fault.Skip, err = strconv.Atoi(value)
		case "times":
			o.fault.Times, err = strconv.Atoi(value)
		case "by":
			o.fault.Delay, err = time.ParseDuration(value)
		case "for":
			o.hangFor, err = time.ParseDuration(value)
		case "at":
			o.at = value
		default:
			err = fmt.Errorf("unknown option %q", name)
		}
		if err != nil {
			return o, err
		}
	}
	return o, nil
}

func parseClasses(list string) (classes []disk.Class, err error) {
	for name := range strings.SplitSeq(list, ",") {
		c, ok := disk.ParseClass(name)
		if !ok {
			return nil, fmt.Errorf("unknown class %q", name)
		}
		classes = append(classes, c)
	}
	return classes, nil
}

func parseOp(name string) (Op, error) {
	if i := slices.Index(opNames[:], name); i >= 0 {
		return Op(i), nil
	}
	return 0, fmt.Errorf("unknown operation %q", name)
}
