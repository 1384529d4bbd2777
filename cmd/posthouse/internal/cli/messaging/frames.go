package messaging

import (
	"encoding/json"
	"io"
	"net"
	"sync"
	"time"

	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/router/amqp/transcript"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// frameTracer implements --trace frames: it prints the frames of the command's own connections.
type frameTracer struct {
	mode string
	json bool
	mu   sync.Mutex
	out  io.Writer
}

func (f *frameTracer) addFlags(set *pflag.FlagSet) {
	set.StringVar(&f.mode, "trace", "",
		"\"frames\" prints the connection's decoded frames to standard error, without payloads or passwords")
}

// start validates --trace, and directs the trace to out. output is the value of --output.
func (f *frameTracer) start(out io.Writer, output string) error {
	if f.mode != "" && f.mode != "frames" {
		return exit.Usagef("--trace: unknown value %q; the only value is frames", f.mode)
	}
	f.out = out
	f.json = output == "json"
	return nil
}

// tracedConn is a net.Conn that decodes the frames in both directions. It supports one reader and one writer goroutine.
type tracedConn struct {
	net.Conn
	in, out transcript.Stream
}

// wrap returns nc, wrapped in a tracedConn if --trace is set.
func (f *frameTracer) wrap(nc net.Conn) net.Conn {
	if f.mode == "" {
		return nc
	}
	return &tracedConn{nc, transcript.Stream{OnFrame: f.printer("node")}, transcript.Stream{OnFrame: f.printer("client")}}
}

func (w *tracedConn) Read(b []byte) (int, error) {
	n, err := w.Conn.Read(b)
	w.in.Write(b[:n])
	return n, err
}

func (w *tracedConn) Write(b []byte) (int, error) {
	w.out.Write(b) // trace before writing, so that a frame is printed before its response
	return w.Conn.Write(b)
}

// printer returns a function that prints the frames sent by one side.
func (f *frameTracer) printer(from string) func(channel uint16, size int, frame transcript.Frame) {
	return func(channel uint16, size int, frame transcript.Frame) {
		line := admin.Frame{Time: time.Now().UTC(), From: from, Channel: channel, Size: size, Performative: frame.Name,
			Text: frame.String(), Payload: len(frame.Payload)}
		f.mu.Lock()
		defer f.mu.Unlock()
		if !f.json {
			_ = output.PrintFrame(f.out, f.out, &line)
			return
		}
		if len(frame.Fields.Members) > 0 {
			line.Fields, _ = json.Marshal(frame.Fields)
		}
		_ = output.JSONLine(f.out, line)
	}
}
