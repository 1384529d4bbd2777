package edge

import (
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/internal/forward"
	"github.com/posthouse/posthouse/router/internal/wire"
)

// Idle upstream links expire sooner when there are many, as with a server that replies to many temporary addresses.
func TestManyUpstreamLinksExpireSooner(t *testing.T) {
	u := New(Config{
		Local:     &wire.Local{Node: "e", Logger: slog.New(slog.DiscardHandler)},
		Forwarder: forward.New(forward.Config{Node: "e", Memory: 1 << 20}),
	})
	u.OnAdmissionChange(func() {})
	after := func(addresses int) int {
		for i := range addresses {
			u.publisher(fmt.Sprint(i))
		}
		u.Tick(time.Now().Add(idleTimeoutMany + time.Second))
		return len(u.publishers)
	}
	if n := after(10); n != 10 {
		t.Errorf("with few publishers, %d remain, want 10", n)
	}
	if n := after(manyPublishers + 10); n != 0 {
		t.Errorf("with many publishers, %d remain, want 0", n)
	}
}
