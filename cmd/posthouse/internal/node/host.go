package node

import (
	"context"
	"net"
	"time"

	"github.com/posthouse/posthouse/router"
	"github.com/posthouse/posthouse/storage"
)

// Host is the machine on which a node runs. A nil field selects the real machine's behavior. Only simulations set these fields.
type Host struct {
	// Listen is like net.ListenConfig.Listen.
	Listen func(ctx context.Context, network, address string) (net.Listener, error)
	// Dial connects to the host:port of another node or of a broker.
	Dial func(ctx context.Context, address string) (net.Conn, error)
	// Now returns the wall clock's time.
	Now func() time.Time
	// Uptime returns the time since an arbitrary fixed origin. It must never run backward.
	Uptime func() time.Duration
	// Storage may change the store's settings, such as the file system, before the store is opened.
	Storage func(*storage.Config)
	// SubscriberWindow, unless zero, replaces the default of router.Config.SubscriberWindow.
	SubscriberWindow router.Window
}

// withDefaults sets the nil fields to the real machine's functions. Dial and Uptime stay nil, because each component that uses
// them has its own default.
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
