package rpc

import (
	"bytes"
	"cmp"
	"log/slog"
	"maps"
	"reflect"
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

func TestG07EdgePacketMemory(t *testing.T) {
	h := &Hub{cfg: Config{IsEdge: func(string) bool { return true }}, log: slog.New(slog.DiscardHandler)}
	empty := func(field protowire.Number, size int) []byte {
		message := append(protowire.AppendTag(nil, field, protowire.BytesType), 0)
		return bytes.Repeat(message, (size-2*headerSize)/len(message))
	}
	callHeader := appendHeader(nil, header{dir: call})
	const size = 1 << 20
	resultOf := func(m proto.Message) []byte {
		return encode(t, &pb.Response{Type: string(proto.MessageName(m)), Body: make([]byte, size)})[headerSize:]
	}
	result := resultOf(new(pb.NodeQueryResponse))
	refusal := protowire.AppendBytes(protowire.AppendTag(nil, 3, protowire.BytesType), empty(3, size))
	for name, messages := range map[string][]byte{
		"many messages":            empty(17, size),
		"a result before those":    slices.Concat(result, empty(17, size)),
		"a refusal with many keys": protowire.AppendBytes(protowire.AppendTag(nil, 17, protowire.BytesType), refusal),
		"a result that expands":    resultOf(new(pb.ListSubscriptionsResponse)),
		"many publishes":           encode(t, &PublishBatch{Items: make([]PublishItem, size/6)})[headerSize:],
	} {
		packet := slices.Concat(callHeader, messages)
		testenv.LimitMemory(t, name, 64<<10, 64<<10, func() any {
			h.receive("edge", packet)
			return nil
		})
	}

	response := make(chan *pb.Response, 1)
	h.calls = map[uint64]*pendingCall{0: {node: "edge", response: response}}
	h.receive("edge", slices.Concat(callHeader, result))
	if len(response) != 1 {
		t.Error("the edge's large result was refused")
	}

	// A smaller packet is decoded whatever it holds. The worst one repeats the message with the largest struct.
	largest := slices.MaxFunc(slices.Collect(maps.Keys(fieldOf)), func(a, b reflect.Type) int {
		return cmp.Compare(a.Elem().Size(), b.Elem().Size())
	})
	packet := slices.Concat(callHeader, empty(fieldOf[largest], BatchBytes))
	testenv.LimitMemory(t, largest.String(), 12<<20, 8<<20, func() any {
		_, messages, _ := parsePacket(packet)
		return messages
	})
}
