package failover

import (
	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Limits that let a backlog grow as far as any test here lets it: in a subscriber's words, and in an operator's.
var (
	roomy       = map[string]any{amqpclient.PropMaxMessages: uint64(5_000_000), amqpclient.PropMaxBytes: uint64(4 << 30)}
	roomyLimits = admin.Limits{MaxMessages: 5_000_000, MaxBytes: 4 << 30, MaxInFlight: 2000}
)
