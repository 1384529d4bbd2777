package failover

import (
	"github.com/posthouse/posthouse/cmd/posthouse/amqpclient"
	"github.com/posthouse/posthouse/router/model"
)

// Limits that are high enough for any backlog in these tests, as link properties and for the admin API.
var (
	highLimits      = map[string]any{amqpclient.PropMaxMessages: uint64(5_000_000), amqpclient.PropMaxBytes: uint64(4 << 30)}
	highAdminLimits = model.Limits{MaxMessages: 5_000_000, MaxBytes: 4 << 30, MaxInFlight: 2000}
)
