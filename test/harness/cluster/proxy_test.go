package cluster

import (
	"bufio"
	"errors"
	"fmt"
	"net"
	"os"
	"testing"
	"time"
)

// echo starts a server that echoes lines, and returns its address.
func echo(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				for s := bufio.NewScanner(c); s.Scan(); {
					fmt.Fprintln(c, s.Text())
				}
			}()
		}
	}()
	return l.Addr().String()
}

// roundTrip sends a line and waits for its echo.
func roundTrip(c net.Conn, line string, wait time.Duration) error {
	if _, err := fmt.Fprintln(c, line); err != nil {
		return err
	}
	return expectLine(c, line, wait)
}

func expectLine(c net.Conn, line string, wait time.Duration) error {
	c.SetReadDeadline(time.Now().Add(wait))
	buffer := make([]byte, len(line)+1)
	n, err := c.Read(buffer)
	if err != nil {
		return err
	}
	if string(buffer[:n]) != line+"\n" {
		return fmt.Errorf("read %q", buffer[:n])
	}
	return nil
}

func dial(t *testing.T, address string) net.Conn {
	t.Helper()
	c, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

func TestDisconnectedProxyPassesNothingUntilHealed(t *testing.T) {
	p := NewProxy(t, echo(t))
	c := dial(t, p.Address())
	if err := roundTrip(c, "one", 5*time.Second); err != nil {
		t.Fatal(err)
	}
	p.Disconnect()
	if err := roundTrip(c, "two", 5*time.Second); err == nil {
		t.Error("a disconnected connection still works")
	}
	if c, err := net.Dial("tcp", p.Address()); err == nil { // otherwise the reset arrived during the dial
		if roundTrip(c, "three", 5*time.Second) == nil {
			t.Error("a refused connection works")
		}
		c.Close()
	}
	p.Heal()
	if err := roundTrip(dial(t, p.Address()), "four", 5*time.Second); err != nil {
		t.Errorf("after healing: %v", err)
	}
}

func TestProxySilenceLosesNothing(t *testing.T) {
	for _, tc := range []struct {
		name          string
		forward, back bool
	}{{"forward", true, false}, {"back", false, true}, {"both", true, true}} {
		t.Run(tc.name, func(t *testing.T) {
			p := NewProxy(t, echo(t))
			c := dial(t, p.Address())
			if err := roundTrip(c, "one", 5*time.Second); err != nil {
				t.Fatal(err)
			}
			p.Silence(tc.forward, tc.back)
			if err := roundTrip(c, "two", 50*time.Millisecond); !errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("got %v, want a timeout", err)
			}
			p.Heal()
			if err := expectLine(c, "two", 5*time.Second); err != nil {
				t.Errorf("after healing: %v", err)
			}
		})
	}
}

func TestProxyDelays(t *testing.T) {
	p := NewProxy(t, echo(t))
	p.Delay(60*time.Millisecond, 20*time.Millisecond)
	c := dial(t, p.Address())
	start := time.Now()
	if err := roundTrip(c, "one", 5*time.Second); err != nil {
		t.Fatal(err)
	}
	if took := time.Since(start); took < 80*time.Millisecond {
		t.Errorf("the round trip took only %v", took)
	}
}
