package endpoint

import (
	"errors"
	"io"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestG16BusyPeerOutlastsTheIdleAndWriteTimeouts(t *testing.T) {
	for name, messages := range map[string]int{"empty receive buffer": 0, "full receive buffer": 3} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cfg := Config{ContainerID: "us", IdleTimeout: 600 * time.Millisecond, WriteTimeout: 600 * time.Millisecond,
				BusyTimeout: 1500 * time.Millisecond, CloseTimeout: time.Millisecond}
			began := time.Now()
			peer, ran := slowReader(t, cfg, messages, 250_000)
			defer peer.Close()
			err := <-ran
			if lasted := time.Since(began); !IsUnresponsive(err) || lasted < 2*cfg.IdleTimeout {
				t.Errorf("the connection ended after %v with %v", lasted, err)
			}
		})
	}
}

func TestG16PeerThatIgnoresAForcedCloseIsReset(t *testing.T) {
	t.Parallel()
	// CloseTimeout also limits the write of the close frame. Without that frame there is no reset.
	cfg := Config{ContainerID: "us", IdleTimeout: 300 * time.Millisecond, BusyTimeout: time.Millisecond, CloseTimeout: 2 * time.Second}
	peer, ran := slowReader(t, cfg, 0, 0)
	defer peer.Close()
	<-ran
	if _, err := io.Copy(io.Discard, peer); !errors.Is(err, unix.ECONNRESET) {
		t.Errorf("reading ended with %v, want a reset", err)
	}
}

func TestDeadHostIsNotTakenForBusy(t *testing.T) {
	testenv.SoakOnly(t)
	cfg := Config{ContainerID: "us", IdleTimeout: 2 * time.Second, BusyTimeout: time.Hour, CloseTimeout: time.Millisecond}
	peer, ran := slowReader(t, cfg, 0, 0)
	defer peer.Close()
	time.Sleep(cfg.IdleTimeout / 4) // TCP acknowledges the handshake, so that only a keepalive can find the host dead
	dropAll := &unix.SockFprog{Len: 1, Filter: &unix.SockFilter{Code: unix.BPF_RET | unix.BPF_K}}
	var err error
	_ = rawSocket(peer).Control(func(fd uintptr) {
		err = unix.SetsockoptSockFprog(int(fd), unix.SOL_SOCKET, unix.SO_ATTACH_FILTER, dropAll)
	})
	if err != nil {
		t.Skipf("cannot drop packets: %v", err)
	}
	// If TCP gave up first, the error would be another.
	if err := <-ran; !IsUnresponsive(err) {
		t.Errorf("the connection ended with %v", err)
	}
}
