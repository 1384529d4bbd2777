package wire

import (
	"fmt"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/store"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

func TestG07EdgeControlMemory(t *testing.T) {
	names := func(count int, suffix string) map[string]bool {
		m := map[string]bool{}
		for i := range count {
			m[fmt.Sprint(i, suffix)] = true
		}
		return m
	}
	ended := map[Digest]store.EndEvent{}
	for i := range 500 {
		ended[Digest{byte(i), byte(i >> 8)}] = store.ConnectionClose
	}
	escaped := Chunk(names(500, strings.Repeat("<", 1000)))
	punctuated := Chunk(names(500, strings.Repeat(`\",[{`, 100)))
	for _, x := range []struct {
		name     string
		message  FromEdge
		accepted bool
	}{
		{"full chunks of escaped names", FromEdge{Interest: escaped, Deleted: escaped, Ended: ended}, true},
		{"full chunks of names that look like JSON", FromEdge{Interest: punctuated, Deleted: punctuated, Ended: ended}, true},
		{"the largest message", FromEdge{Interest: names(maxFromEdgeItems-2, strings.Repeat("a", 2000))}, true},
		{"too many items", FromEdge{Interest: names(maxFromEdgeItems, "")}, false},
		{"too many bytes", FromEdge{Interest: names(1, strings.Repeat("a", maxFromEdgeBytes))}, false},
	} {
		payload := EncodeControl(&x.message)
		testenv.LimitMemory(t, x.name, 24<<20, 12<<20, func() any {
			var decoded FromEdge
			if err := DecodeFromEdge(payload, &decoded); (err == nil) != x.accepted {
				t.Errorf("%s: got the error %v", x.name, err)
			}
			return decoded
		})
	}
}
