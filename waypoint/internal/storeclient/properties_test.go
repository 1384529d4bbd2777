package storeclient

import (
	"errors"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

func TestParseProperties(t *testing.T) {
	for _, test := range []struct {
		key   amqp.Symbol
		value any
		want  model.Limits
		name  string
		err   amqp.Symbol
	}{
		{"posthouse:max-messages", uint32(5), model.Limits{MaxMessages: 5}, "", ""},
		{"posthouse:max-messages", int8(5), model.Limits{MaxMessages: 5}, "", ""},
		{"posthouse:max-messages", "5", model.Limits{MaxMessages: 5}, "", ""},
		{"posthouse:max-messages", 0, model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-messages", int64(0), model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-messages", int32(-1), model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-messages", uint64(1) << 63, model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-messages", 1.5, model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-messages", "many", model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-bytes", "64MiB", model.Limits{MaxBytes: 64 << 20}, "", ""},
		{"posthouse:max-bytes", "2 kB", model.Limits{MaxBytes: 2000}, "", ""},
		{"posthouse:max-bytes", "2KB", model.Limits{MaxBytes: 2000}, "", ""},
		{"posthouse:max-bytes", "1.5gib", model.Limits{MaxBytes: 3 << 29}, "", ""},
		{"posthouse:max-bytes", "0", model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-age", "7d", model.Limits{MaxAgeMS: 7 * 24 * 3600 * 1000}, "", ""},
		{"posthouse:max-age", "-7d", model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-bytes", "10B", model.Limits{MaxBytes: 10}, "", ""},
		{"posthouse:max-bytes", int64(10), model.Limits{MaxBytes: 10}, "", ""},
		{"posthouse:max-bytes", "9999999999TiB", model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-bytes", "MiB", model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-age", "36h", model.Limits{MaxAgeMS: 36 * 3600 * 1000}, "", ""},
		{"posthouse:max-age", uint16(500), model.Limits{MaxAgeMS: 500}, "", ""},
		{"posthouse:max-age", "500", model.Limits{MaxAgeMS: 500}, "", ""},
		{"posthouse:max-age", "1us", model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-in-flight", uint8(9), model.Limits{MaxInFlight: 9}, "", ""},
		{PropertyOverflow, amqp.Symbol("drop-oldest"), model.Limits{Overflow: model.OverflowDropOldest}, "", ""},
		{PropertyOverflow, "explode", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyOverflow, "", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertySubscription, "orders", model.Limits{}, "orders", ""},
		{PropertySubscription, "", model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertySubscription, 5, model.Limits{}, "", amqp.ErrCondInvalidField},
		{PropertyOnClose, "keep", model.Limits{}, "", ""},
		{PropertyOnClose, "maybe", model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:max-deliveries", int32(5), model.Limits{MaxDeliveries: 5}, "", ""},
		{"posthouse:max-deliveries", int32(0), model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:ack-timeout", "30s", model.Limits{AckTimeoutMS: 30_000}, "", ""},
		{"posthouse:expires-after", uint64(5), model.Limits{ExpiresAfterMS: 5}, "", ""},
		{"posthouse:expires-after", "never", model.Limits{}, "", amqp.ErrCondInvalidField},
		{"posthouse:expires-after", "none", model.Limits{ExpiresAfterMS: model.Unlimited}, "", ""},
		{"posthouse:typo", 5, model.Limits{}, "", amqp.ErrCondInvalidField},
		{"paired", true, model.Limits{}, "", ""},
	} {
		a, err := parseProperties(map[amqp.Symbol]any{test.key: test.value})
		if a.limits != test.want || a.name != test.name {
			t.Errorf("%s=%v: %+v", test.key, test.value, a)
		}
		var e *amqp.Error
		if (test.err == "" && err != nil) || (test.err != "" &&
			(!errors.As(err, &e) || e.Condition != test.err || e.Info["property"] != string(test.key))) {
			t.Errorf("%s=%v: %v", test.key, test.value, err)
		}
	}
}
