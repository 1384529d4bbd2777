package node

import (
	"context"
	"net"
	"time"

	"github.com/posthouse/posthouse/storage"
)

// Host is the machine on which a node runs. A nil field means the real machine; only a simulation sets any.
type Host struct {
	// Listen is like net.ListenConfig.Listen.
	Listen func(ctx context.Context, network, address string) (net.Listener, error)
	// Dial connects to the host:port of another node or of a broker.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// Now returns the wall clock's time.
	Now func() time.Time
	// Uptime returns the time since any origin. It must never run backward.
	Uptime func() time.Duration
	// Storage changes the settings of the store, such as its file system, before it is opened.
	Storage func(*storage.Config)
}

// withDefaults fills in the real machine. Dial and Uptime stay nil, because each of their users has its own default.
func (h Host) withDefaults() Host {
	if h.Listen == nil {
		h.Listen = new(net.ListenConfig).Listen
	}
	if h.Now == nil {
		h.Now = storage.Now
	}
	if h.Storage == nil {
		h.Storage = func(*storage.Config) {}
	}
	return h
}
