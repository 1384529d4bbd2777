package message

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
)

func TestValueKeyDependsOnAddressAndValueOnly(t *testing.T) {
	key := func(address, property string, value any) model.Digest {
		m := amqp.Message{ApplicationProperties: amqp.Map{{Key: "other", Value: "x"}, {Key: property, Value: value}}, Value: "body"}
		return ParseHead(address, m.Append(nil), nil).ValueKey
	}
	want := key("a", keyProperty, "17")
	for _, value := range []any{"17", amqp.Symbol("17"), int32(17), uint64(17)} {
		if key("a", artemisKeyProperty, value) != want {
			t.Errorf("17 as a %T is another key", value)
		}
	}
	if key("a1", keyProperty, "7") == want || key("a", keyProperty, "18") == want {
		t.Error("different keys have the same hash")
	}
	for i, got := range []model.Digest{key("a", keyProperty, nil), key("a", keyProperty, ""), key("a", "key", "17")} {
		if got != (model.Digest{}) {
			t.Errorf("message %d has a key, want none", i)
		}
	}
}
