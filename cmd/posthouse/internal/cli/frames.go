package cli

import (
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

// frames prints the frames of this command's own connection, if it is asked for.
type frames struct {
	what string
	json bool
	mu   sync.Mutex
	out  io.Writer
}

func (f *frames) addFlags(set *pflag.FlagSet) {
	set.StringVar(&f.what, "trace", "", "frames: print the decoded frames of the connection to standard error, payloads by their size and passwords not at all")
}

// begin checks the flag. out is where frames go.
func (f *frames) begin(out io.Writer, output string) error {
	if f.what != "" && f.what != "frames" {
		return usage("--trace: %q is not frames", f.what)
	}
	f.out, f.json = out, output == "json"
	return nil
}

// dial is goamqp.Dial, with a look at the bytes inside of TLS.
func (f *frames) dial(ctx context.Context, u *url.URL, o *goamqp.ConnOptions) (*goamqp.Conn, error) {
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
		port = orDefault(port, "5671")
	}
	nc, err := dial(ctx, "tcp", net.JoinHostPort(u.Hostname(), orDefault(port, "5672")))
	if err != nil {
		return nil, err
	}
	conn, err := goamqp.NewConn(ctx, f.watch(nc), o)
	if err != nil {
		nc.Close()
	}
	return conn, err
}

func orDefault(s, otherwise string) string {
	if s == "" {
		return otherwise
	}
	return s
}

// watched is a connection whose bytes are looked at. Reads are made by one goroutine, and so are writes.
type watched struct {
	net.Conn
	in, out transcript.Stream
}

func (f *frames) watch(nc net.Conn) net.Conn {
	return &watched{nc, transcript.Stream{OnFrame: f.told("node")}, transcript.Stream{OnFrame: f.told("client")}}
}

func (w *watched) Read(b []byte) (int, error) {
	n, err := w.Conn.Read(b)
	w.in.Write(b[:n])
	return n, err
}

func (w *watched) Write(b []byte) (int, error) {
	w.out.Write(b) // before the answer can come
	return w.Conn.Write(b)
}

// told prints frames of one direction.
func (f *frames) told(from string) func(channel uint16, size int, said transcript.Frame) {
	return func(channel uint16, size int, said transcript.Frame) {
		line := admin.Frame{Time: time.Now().UTC(), From: from, Channel: channel, Size: size, Performative: said.Name, Text: said.String(), Payload: len(said.Payload)}
		f.mu.Lock()
		defer f.mu.Unlock()
		if !f.json {
			_ = printFrame(f.out, f.out, &line)
			return
		}
		if len(said.Fields.Members) > 0 {
			line.Fields, _ = json.Marshal(said.Fields)
		}
		_ = printJSONLine(f.out, line)
	}
}
