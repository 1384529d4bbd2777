package stream

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/raft/rafttest"
	"github.com/posthouse/posthouse/storage/protocol"
	"github.com/posthouse/posthouse/storage/storagetest"
)

// muxOn returns a mux that sends accepted connections to a channel.
func muxOn(network *rafttest.Network) (*Mux, chan net.Conn) {
	accepted := make(chan net.Conn, 1)
	route := func(_ net.Conn, p Preamble) (func(net.Conn), Response) {
		if p.Group != testPreamble.Group {
			return nil, Response{StatusNoGroup, "no such group"}
		}
		return func(c net.Conn) { accepted <- c }, Response{Text: "1/x"}
	}
	return NewMux(network.Listen("here"), time.Second, slog.New(slog.DiscardHandler), route), accepted
}

func dialMux(t *testing.T, network *rafttest.Network) net.Conn {
	t.Helper()
	c, err := network.Dialer("there")(context.Background(), "here")
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// A silent connection delays no other, and is closed at the handshake timeout.
func TestSilentConnectionDelaysNoOtherAndTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := rafttest.NewNetwork()
		m, accepted := muxOn(network)
		defer m.Close()
		silent := dialMux(t, network)
		c := dialMux(t, network)
		start := time.Now()
		if _, err := c.Write(testPreamble.append(nil)); err != nil {
			t.Fatal(err)
		}
		if _, err := readResponse(c); err != nil {
			t.Fatal(err)
		}
		served := storagetest.Await(t, "the connection", accepted)
		if took := time.Since(start); took != 0 {
			t.Errorf("it took %v while a silent connection is open", took)
		}
		if _, err := silent.Read(make([]byte, 1)); err == nil {
			t.Error("the silent connection got a response")
		}
		if took := time.Since(start); took != time.Second {
			t.Errorf("the silent connection was dropped after %v, the deadline is 1s", took)
		}
		// The timeout applies only to the handshake.
		time.Sleep(time.Minute)
		if _, err := c.Write([]byte("x")); err != nil {
			t.Error(err)
		}
		if _, err := served.Read(make([]byte, 1)); err != nil {
			t.Error(err)
		}
		_, _ = served.Close(), c.Close()
	})
}

func TestMuxRefusesAnUnknownGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := rafttest.NewNetwork()
		m, accepted := muxOn(network)
		defer m.Close()
		p := testPreamble
		p.Group++
		c := dialMux(t, network)
		defer c.Close()
		_, _ = c.Write(p.append(nil))
		if _, err := readResponse(c); err == nil || len(accepted) > 0 {
			t.Errorf("a connection to an unknown group was accepted: %v", err)
		}
	})
}

func TestMuxAcceptsTheNextReleaseAndRefusesALaterOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := rafttest.NewNetwork()
		m, _ := muxOn(network)
		defer m.Close()
		dialAs := func(version uint8) error {
			p := testPreamble
			p.Versions = protocol.Range{Min: version - 1, Max: version}
			c := dialMux(t, network)
			defer c.Close()
			_, _ = c.Write(p.append(nil))
			_, err := readResponse(c)
			return err
		}
		if err := dialAs(protocol.Version + 1); err != nil {
			t.Errorf("the next release: %v", err)
		}
		if err := dialAs(protocol.Version + 2); err == nil || !strings.Contains(err.Error(), "upgrade the older node") {
			t.Errorf("the release after it: %v", err)
		}
	})
}

// close ends pending handshakes without waiting for their timeout.
func TestMuxCloseEndsPendingHandshakesAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := rafttest.NewNetwork()
		m, _ := muxOn(network)
		c := dialMux(t, network)
		defer c.Close()
		start := time.Now()
		m.Close()
		if took := time.Since(start); took != 0 {
			t.Errorf("close took %v", took)
		}
		if _, err := c.Read(make([]byte, 1)); err == nil {
			t.Error("the connection is still open")
		}
	})
}
