package endpoint

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// readSlowly reads each bytes every 50 ms, until it has about want bytes or the read fails.
func readSlowly(nc net.Conn, each, want int) (got int, err error) {
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	b := make([]byte, each)
	for err == nil && got+each <= want {
		var n int
		n, err = io.ReadFull(nc, b)
		got += n
		<-tick.C
	}
	return got, err
}

// slowReader starts a connection that writes large messages over a socket with small buffers. It returns the peer's
// socket and a channel for Run's result.
func slowReader(t *testing.T, cfg Config, messages, size int) (net.Conn, <-chan error) {
	t.Helper()
	ours, theirs := tcpPair(t)
	_ = ours.(*net.TCPConn).SetWriteBuffer(16 << 10)
	_ = theirs.(*net.TCPConn).SetReadBuffer(16 << 10)
	h := &recorder{onAttached: func(l Link) {
		s := l.(*Sender)
		s.Accept(s.AttachResponse())
		for range messages { // the credit arrived together with the attach
			m := NewMessage(make([]byte, size), cfg.Budget)
			_, err := s.Send(&Outgoing{Message: m, Tail: m.Bytes(), Settled: true}, nil)
			m.Release()
			if err != nil {
				t.Errorf("send: %v", err)
				return
			}
		}
	}}
	ran := make(chan error, 1)
	go func() { ran <- Accept(ours, cfg, h).Run(context.Background()) }()
	b := amqp.HeaderAMQP.Append(nil)
	b = append(b, frameBytes(0, &amqp.Open{ContainerID: "slow", MaxFrameSize: 1 << 20, ChannelMax: 1}, nil)...)
	b = append(b, frameBytes(0, &amqp.Begin{IncomingWindow: 1000, OutgoingWindow: 1000, HandleMax: 1}, nil)...)
	b = append(b, frameBytes(0, attach(amqp.RoleReceiver, 0, "out"), nil)...)
	b = append(b, frameBytes(0, credits(0, 0, uint32(messages)), nil)...)
	if _, err := theirs.Write(b); err != nil {
		t.Fatal(err)
	}
	return theirs, ran
}

// A slow peer receives everything, although one write takes several times the WriteTimeout.
func TestSlowReaderIsNotDropped(t *testing.T) {
	testenv.SoakOnly(t)
	const messages, size = 3, 250_000
	theirs, ran := slowReader(t, Config{ContainerID: "us", WriteTimeout: time.Second, IdleTimeout: -1}, messages, size)
	if n, err := readSlowly(theirs, 8<<10, messages*size); err != nil { // 160 KB/s: almost 5 s
		t.Errorf("after %d bytes: %v", n, err)
	}
	theirs.Close()
	<-ran
}

// While the budget is exhausted the write deadline is not extended, so that the queued memory is freed.
func TestSlowReaderIsDroppedWhileBudgetIsExhausted(t *testing.T) {
	const messages, size = 3, 250_000
	budget := NewBudget(1000)
	theirs, ran := slowReader(t, Config{ContainerID: "us", WriteTimeout: time.Second, IdleTimeout: -1, Budget: budget}, messages, size)
	n, err := readSlowly(theirs, 8<<10, messages*size)
	if err == nil {
		t.Errorf("the peer read all %d bytes, want it dropped", n)
	}
	theirs.Close()
	if err := <-ran; !errors.Is(err, ErrDropped) {
		t.Errorf("Run: %v", err)
	}
	if budget.Used() != 0 {
		t.Errorf("%d bytes are left in the budget", budget.Used())
	}
}

// Progress is measured as a rate, so a peer cannot pin memory by reading an occasional byte.
func TestWriteProgressIsMeasuredAsARate(t *testing.T) {
	start := time.Unix(1000, 0)
	var p writeProgress
	for i, step := range []struct {
		write, taken uint64
		at           int // seconds
		enough       bool
	}{
		{1, 1000, 0, false}, // a new write starts a new measurement
		{1, 1000, 5, false},
		{1, 1001, 10, false},
		{1, 1000 + 15*minWriteRate, 15, true}, // the rate is measured since the last sufficient progress
		{1, 1000 + 20*minWriteRate, 20, true},
		{1, 1001 + 20*minWriteRate, 25, false}, // one byte is not enough
		{1, 1002 + 20*minWriteRate, 49, false},
		{2, 1 << 30, 50, false},
		{2, 1<<30 + 5*minWriteRate, 55, true},
	} {
		if got := p.sufficient(step.write, step.taken, start.Add(time.Duration(step.at)*time.Second)); got != step.enough {
			t.Errorf("step %d: sufficient returned %v", i, got)
		}
	}
}
