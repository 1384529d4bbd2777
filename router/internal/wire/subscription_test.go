package wire

import (
	"math"
	"slices"
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/store"
)

func TestDeliveryTags(t *testing.T) {
	limit := store.Handle{Shard: math.MaxUint32, Seq: math.MaxUint64, Count: math.MaxUint32}
	seen := map[string]bool{}
	for _, h := range []store.Handle{{}, {Shard: 1, Seq: 2, Count: 3}, limit} {
		for _, n := range []uint64{0, 1, math.MaxUint32} {
			tag := AppendDeliveryTag(nil, h, n)
			if got, ok := ParseDeliveryTag(tag); !ok || got != h || len(tag) > amqp.MaxTagSize || seen[string(tag)] {
				t.Errorf("handle %+v, counter %d: tag %x parses as %+v", h, n, tag, got)
			}
			seen[string(tag)] = true
			for i := range tag {
				if _, ok := ParseDeliveryTag(tag[:i]); ok {
					t.Errorf("ParseDeliveryTag accepted %x", tag[:i])
				}
			}
			if _, ok := ParseDeliveryTag(append(tag, 0)); ok {
				t.Errorf("ParseDeliveryTag accepted %x", append(tag, 0))
			}
		}
	}
	recovered := store.Handle{Shard: 256, Seq: 1<<56 - 1, Count: math.MaxUint32, Recovery: 1<<56 - 2}
	tag := AppendDeliveryTag(nil, recovered, 1<<56-1)
	if got, ok := ParseDeliveryTag(tag); !ok || got != recovered || len(tag) > amqp.MaxTagSize {
		t.Errorf("handle %+v: tag %x parses as %+v", recovered, tag, got)
	}
	for _, b := range [][]byte{{2, 1, 1, 1, 1}, slices.Concat([]byte{1}, make([]byte, 31)), {1, 0xff, 0xff, 0xff, 0xff, 0x7f, 1, 1, 1}} {
		if _, ok := ParseDeliveryTag(b); ok {
			t.Errorf("ParseDeliveryTag accepted %x", b)
		}
	}
}
