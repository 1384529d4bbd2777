package cli

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"io"
	"net"
	"net/url"
	"sync"
	"time"

	goamqp "github.com/Azure/go-amqp"
	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/router/amqp/transcript"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// frameTracer implements --trace frames: it prints the frames of the command's own connection.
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

// start validates the flag and directs the trace to out.
func (f *frameTracer) start(out io.Writer, output string) error {
	if f.mode != "" && f.mode != "frames" {
		return usage("--trace: unknown value %q; the only value is frames", f.mode)
	}
	f.out, f.json = out, output == "json"
	return nil
}

// dial works like goamqp.Dial, but traces the bytes inside the TLS layer.
func (f *frameTracer) dial(ctx context.Context, u *url.URL, o *goamqp.ConnOptions) (*goamqp.Conn, error) {
	port := u.Port()
	if u.User != nil {
		password, _ := u.User.Password()
		o.SASLType = goamqp.SASLTypePlain(u.User.Username(), password)
	}
	o.HostName = u.Hostname()
	dial := (&net.Dialer{}).DialContext
	if u.Scheme == "amqps" {
		dial = (&tls.Dialer{Config: o.TLSConfig}).DialContext
		o.TLSConfig = nil
		port = cmp.Or(port, "5671")
	}
	nc, err := dial(ctx, "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(port, "5672")))
	if err != nil {
		return nil, err
	}
	conn, err := goamqp.NewConn(ctx, f.wrap(nc), o)
	if err != nil {
		nc.Close()
	}
	return conn, err
}

// tracedConn decodes the bytes that pass through it. It supports one reader and one writer goroutine.
type tracedConn struct {
	net.Conn
	in, out transcript.Stream
}

func (f *frameTracer) wrap(nc net.Conn) net.Conn {
	return &tracedConn{nc, transcript.Stream{OnFrame: f.printer("node")}, transcript.Stream{OnFrame: f.printer("client")}}
}

func (w *tracedConn) Read(b []byte) (int, error) {
	n, err := w.Conn.Read(b)
	w.in.Write(b[:n])
	return n, err
}

func (w *tracedConn) Write(b []byte) (int, error) {
	w.out.Write(b) // first, so that a frame is printed before its response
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
			_ = printFrame(f.out, f.out, &line)
			return
		}
		if len(frame.Fields.Members) > 0 {
			line.Fields, _ = json.Marshal(frame.Fields)
		}
		_ = printJSONLine(f.out, line)
	}
}
