package message

import (
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func TestParseHeadReadsTheExpiryAndIgnoresInvalidTimes(t *testing.T) {
	firstAMQP := time.Date(2011, time.October, 7, 0, 0, 0, 0, time.UTC).UnixMilli()
	header := func(ttl uint32) *amqp.Header { return &amqp.Header{TTL: amqp.Some(ttl)} }
	until := func(ms int64) *amqp.Properties { return &amqp.Properties{AbsoluteExpiryTime: amqp.Some(ms)} }
	for _, x := range []struct {
		m    amqp.Message
		want shard.Expiry
	}{
		{amqp.Message{}, shard.Expiry{}},
		{amqp.Message{Header: &amqp.Header{Durable: true}, Properties: &amqp.Properties{Subject: "s"}}, shard.Expiry{}},
		{amqp.Message{Header: header(7)}, shard.Expiry{TTL: 7}},
		{amqp.Message{Header: header(0)}, shard.Expiry{}},
		{amqp.Message{Properties: until(firstAMQP)}, shard.Expiry{Until: firstAMQP}},
		{amqp.Message{Properties: until(firstAMQP - 1)}, shard.Expiry{}},
		{amqp.Message{Properties: until(-9)}, shard.Expiry{}},
		// a monotonic clock one hour after boot
		{amqp.Message{Header: header(60_000), Properties: until(3_600_000)}, shard.Expiry{TTL: 60_000}},
		{amqp.Message{Header: header(1<<32 - 1), MessageAnnotations: amqp.Map{{Key: amqp.Symbol("a"), Value: "b"}},
			Properties: until(firstAMQP)},
			shard.Expiry{TTL: 1<<32 - 1, Until: firstAMQP}},
	} {
		x.m.Value = "x"
		if got := ParseHead("a", x.m.Append(nil), nil).Expiry; got != x.want {
			t.Errorf("%+v: got %+v, want %+v", x.m, got, x.want)
		}
	}
	if got := ParseHead("a", []byte("nonsense"), nil).Expiry; got != (shard.Expiry{}) {
		t.Errorf("malformed message: got %+v, want no expiry", got)
	}
}

func TestGroupIDThatNamesThePublisherFormsNoGroup(t *testing.T) {
	for groupID, wantsGroup := range map[string]bool{"shop": false, "order-3": true} {
		m := amqp.Message{
			MessageAnnotations: amqp.Map{{Key: amqp.AnnotationAppID, Value: "shop"}},
			Properties:         &amqp.Properties{GroupID: groupID},
			Value:              "x",
		}
		if group := ParseHead("a", m.Append(nil), nil).Group; (group != 0) != wantsGroup {
			t.Errorf("the group-id %q of the application shop gives the group %d", groupID, group)
		}
	}
}
