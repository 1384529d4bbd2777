package raft

import (
	"crypto/tls"
	"log/slog"
	"net"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/posthouse/posthouse/raft/internal/stream"
)

func TestAPeerWithOtherTLSSettingsIsNotTakenForDown(t *testing.T) {
	otherCA := httptest.NewTLSServer(nil)
	defer otherCA.Close()
	plain, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer stream.NewMux(plain, time.Minute, slog.New(slog.DiscardHandler), nil).Close()
	for address, isRunning := range map[string]bool{otherCA.Listener.Addr().String(): true, plain.Addr().String(): true, "127.0.0.1:1": false} {
		if _, err := tls.Dial("tcp", address, nil); isTLSMismatch(err) != isRunning {
			t.Errorf("%s, running %t: %v", address, isRunning, err)
		}
	}
}
