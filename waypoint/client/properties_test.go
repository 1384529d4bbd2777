package client

import (
	"errors"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/model"
)

func TestParseProperties(t *testing.T) {
	for _, test := range []struct {
		key   amqp.Symbol
		value any
		want  model.Limits
		name  string
		err   amqp.Symbol
	}{
		{PropertyMaxMessages, uint32(5), model.Limits{MaxMessages: 5}, "", ""},
		{PropertyMaxMessages, int8(5), model.Limits{MaxMessages: 5}, "", ""},
		{PropertyMaxMessages, "5", model.Limits{MaxMessages: 5}, "", ""},
		{PropertyMaxMessages, 0, model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxMessages, int64(0), model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxMessages, int32(-1), model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxMessages, uint64(1) << 63, model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxMessages, 1.5, model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxMessages, "many", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxBytes, "64MiB", model.Limits{MaxBytes: 64 << 20}, "", ""},
		{PropertyMaxBytes, "2 kB", model.Limits{MaxBytes: 2000}, "", ""},
		{PropertyMaxBytes, "2KB", model.Limits{MaxBytes: 2000}, "", ""},
		{PropertyMaxBytes, "1.5gib", model.Limits{MaxBytes: 3 << 29}, "", ""},
		{PropertyMaxBytes, "0", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxAge, "7d", model.Limits{MaxAgeMS: 7 * 24 * 3600 * 1000}, "", ""},
		{PropertyMaxAge, "-7d", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxBytes, "10B", model.Limits{MaxBytes: 10}, "", ""},
		{PropertyMaxBytes, int64(10), model.Limits{MaxBytes: 10}, "", ""},
		{PropertyMaxBytes, "9999999999TiB", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxBytes, "MiB", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxAge, "36h", model.Limits{MaxAgeMS: 36 * 3600 * 1000}, "", ""},
		{PropertyMaxAge, uint16(500), model.Limits{MaxAgeMS: 500}, "", ""},
		{PropertyMaxAge, "500", model.Limits{MaxAgeMS: 500}, "", ""},
		{PropertyMaxAge, "1us", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxInFlight, uint8(9), model.Limits{MaxInFlight: 9}, "", ""},
		{PropertyOverflow, amqp.Symbol("drop-oldest"), model.Limits{Overflow: model.OverflowDropOldest}, "", ""},
		{PropertyOverflow, "explode", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyOverflow, "", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertySubscription, "orders", model.Limits{}, "orders", ""},
		{PropertySubscription, "", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertySubscription, 5, model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyOnClose, "keep", model.Limits{}, "", ""},
		{PropertyOnClose, "maybe", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyMaxDeliveries, int32(5), model.Limits{MaxDeliveries: 5}, "", ""},
		{PropertyMaxDeliveries, int32(0), model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyAckTimeout, "30s", model.Limits{AckTimeoutMS: 30_000}, "", ""},
		{PropertyExpiresAfter, uint64(5), model.Limits{ExpiresAfterMS: 5}, "", ""},
		{PropertyExpiresAfter, "never", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyExpiresAfter, "none", model.Limits{ExpiresAfterMS: model.Unlimited}, "", ""},
		{"posthouse:typo", 5, model.Limits{}, "", amqp.ErrCondInvalidField},
		{"paired", true, model.Limits{}, "", ""},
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
