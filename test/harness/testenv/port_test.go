package testenv

import (
	"context"
	"net"
	"os/exec"
	"sync"
	"testing"
)

func TestFreeAddressRefusesConnectionsWhileProcessesStart(t *testing.T) {
	var starters sync.WaitGroup
	defer starters.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	for range 4 {
		starters.Go(func() {
			for ctx.Err() == nil {
				if err := exec.Command("true").Run(); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}

	for range 200 {
		address := FreeAddress(t)
		if conn, err := net.Dial("tcp", address); err == nil {
			conn.Close()
			t.Fatalf("%s accepted a connection", address)
		}
	}
}
