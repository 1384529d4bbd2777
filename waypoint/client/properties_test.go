package client

import (
	"errors"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

func TestParseProperties(t *testing.T) {
	for _, test := range []struct {
		key   amqp.Symbol
		value any
		want  rpc.Limits
		name  string
		err   amqp.Symbol
	}{
		{PropertyMaxMessages, uint32(5), rpc.Limits{MaxMessages: 5}, "", ""},
		{PropertyMaxMessages, int8(5), rpc.Limits{MaxMessages: 5}, "", ""},
		{PropertyMaxMessages, "5", rpc.Limits{MaxMessages: 5}, "", ""},
		{PropertyMaxMessages, 0, rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxMessages, int64(0), rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxMessages, int32(-1), rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxMessages, uint64(1) << 63, rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxMessages, 1.5, rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxMessages, "many", rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxBytes, "64MiB", rpc.Limits{MaxBytes: 64 << 20}, "", ""},
		{PropertyMaxBytes, "2 kB", rpc.Limits{MaxBytes: 2000}, "", ""},
		{PropertyMaxBytes, "2KB", rpc.Limits{MaxBytes: 2000}, "", ""},
		{PropertyMaxBytes, "1.5gib", rpc.Limits{MaxBytes: 3 << 29}, "", ""},
		{PropertyMaxBytes, "0", rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxAge, "7d", rpc.Limits{MaxAgeMS: 7 * 24 * 3600 * 1000}, "", ""},
		{PropertyMaxAge, "-7d", rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxBytes, "10B", rpc.Limits{MaxBytes: 10}, "", ""},
		{PropertyMaxBytes, int64(10), rpc.Limits{MaxBytes: 10}, "", ""},
		{PropertyMaxBytes, "9999999999TiB", rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxBytes, "MiB", rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxAge, "36h", rpc.Limits{MaxAgeMS: 36 * 3600 * 1000}, "", ""},
		{PropertyMaxAge, uint16(500), rpc.Limits{MaxAgeMS: 500}, "", ""},
		{PropertyMaxAge, "500", rpc.Limits{MaxAgeMS: 500}, "", ""},
		{PropertyMaxAge, "1us", rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxInFlight, uint8(9), rpc.Limits{MaxInFlight: 9}, "", ""},
		{PropertyOverflow, amqp.Symbol("drop-oldest"), rpc.Limits{Overflow: rpc.OverflowDropOldest}, "", ""},
		{PropertyOverflow, "explode", rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyOverflow, "", rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertySubscription, "orders", rpc.Limits{}, "orders", ""},
		{PropertySubscription, "", rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertySubscription, 5, rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyOnClose, "keep", rpc.Limits{}, "", ""},
		{PropertyOnClose, "maybe", rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxDeliveries, int32(5), rpc.Limits{MaxDeliveries: 5}, "", ""},
		{PropertyMaxDeliveries, int32(0), rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyAckTimeout, "30s", rpc.Limits{AckTimeoutMS: 30_000}, "", ""},
		{PropertyExpiresAfter, uint64(5), rpc.Limits{ExpiresAfterMS: 5}, "", ""},
		{PropertyExpiresAfter, "never", rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyExpiresAfter, "none", rpc.Limits{ExpiresAfterMS: rpc.Unlimited}, "", ""},
		{"posthouse:typo", 5, rpc.Limits{}, "", amqp.ErrCondInvalidField},
		{"paired", true, rpc.Limits{}, "", ""},
	} {
		a, err := parseProperties(map[amqp.Symbol]any{test.key: test.value})
		if a.limits != test.want || a.name != test.name {
			t.Errorf("%s=%v: %+v", test.key, test.value, a)
		}
		var e *amqp.Error
		if test.err == "" && err != nil || test.err != "" && (!errors.As(err, &e) || e.Condition != test.err || e.Info["property"] != string(test.key)) {
			t.Errorf("%s=%v: %v", test.key, test.value, err)
		}
	}
}
