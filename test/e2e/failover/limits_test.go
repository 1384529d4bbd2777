package failover

import (
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/plainamqp"
)

// Limits that are high enough for any backlog in these tests, as link properties and for the admin API.
var (
	highLimits      = map[string]any{plainamqp.PropMaxMessages: uint64(5_000_000), plainamqp.PropMaxBytes: uint64(4 << 30)}
	highAdminLimits = model.Limits{MaxMessages: 5_000_000, MaxBytes: 4 << 30, MaxInFlight: 2000}
)
