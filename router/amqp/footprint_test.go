package amqp

import (
	"fmt"
	"runtime"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// TestFootprintIsCloseToMeasuredHeapUsage compares the estimate with measured heap usage, for the shapes that inflate most when decoded.
func TestFootprintIsCloseToMeasuredHeapUsage(t *testing.T) {
	testenv.Slow(t)
	list := func(code ...byte) []byte { // 30,000 copies of one item
		b, at := beginCompound(nil, fcList8)
		for range 30_000 {
			b = append(b, code...)
		}
		return endCompound(b, at, 30_000, fcList32)
	}
	properties := func(value []byte) map[Symbol]any {
		v, _, err := DecodeValue(value)
		if err != nil {
			t.Fatal(err)
		}
		return map[Symbol]any{"x": v}
	}
	many := map[Symbol]any{}
	for i := range 5000 {
		many[Symbol(fmt.Sprint(i))] = uint64(i)
	}
	unsettled := []UnsettledDelivery{}
	for i := range 5000 {
		unsettled = append(unsettled, UnsettledDelivery{Tag: fmt.Append(nil, i), State: Received{SectionOffset: 1 << 40}})
	}
	nested := append([]byte{}, fcList0)
	for range MaxDepth - 2 {
		b, at := beginCompound(nil, fcList8)
		nested = endCompound(append(b, nested...), at, 1, fcList32)
	}
	var filters FilterSet
	for i := range 3000 {
		filters = append(filters, Filter{Name: Symbol(fmt.Sprint(i)), Descriptor: FilterSelectorCode, Value: "a"})
	}
	for name, a := range map[string]*Attach{
		"lists":        {Properties: properties(list(fcList0))},
		"nulls":        {Properties: properties(list(fcNull))},
		"strings":      {Properties: properties(list(fcString8, 0))},
		"letters":      {Properties: properties(list(fcString8, 1, 'a'))},
		"binaries":     {Properties: properties(list(fcBinary8, 0))},
		"small lists":  {Properties: properties(list(fcList8, 2, 1, fcList0))},
		"small maps":   {Properties: properties(list(fcMap8, 3, 2, fcTrue, fcList0))},
		"small arrays": {Properties: properties(list(fcArray8, 3, 1, fcUbyte, 7))},
		"described":    {Properties: properties(list(fcDescribed, fcSmallUlong, 7, fcList0))},
		"numbers":      {Properties: properties(list(fcUlong, 1, 2, 3, 4, 5, 6, 7, 8))},
		"small":        {Properties: properties(list(fcSmallUlong, 7))},
		"uuids":        {Properties: properties(list(append([]byte{fcUUID}, make([]byte, 16)...)...))},
		"fields":       {Properties: many},
		"unsettled":    {Unsettled: unsettled},
		"filters":      {Source: &Source{Filter: filters}},
		"node":         {Target: &Target{DynamicNodeProperties: many}},
		"terminus":     {OtherTarget: &Described{Descriptor: uint64(0x77), Value: properties(list(fcList0))["x"]}},
		"nested":       {Properties: map[Symbol]any{"x": properties(nested)["x"]}},
		"long": {Properties: map[Symbol]any{"x": make([]byte, 50_000)}, Name: string(make([]byte, 9_000)),
			OfferedCapabilities: []Symbol{Symbol(make([]byte, 7_000))}, DesiredCapabilities: []Symbol{Symbol(make([]byte, 7_000))}},
	} {
		body := append([]byte{}, a.Append(nil)...)
		var before, after runtime.MemStats
		kept := make([]*Attach, 5+1<<20/(len(body)*8)) // enough copies to drown out the runtime's own allocations
		runtime.GC()
		runtime.ReadMemStats(&before)
		for i := range kept {
			kept[i] = new(Attach)
			if _, err := kept[i].Decode(body); err != nil {
				t.Fatalf("%s: %v", name, err)
			}
		}
		runtime.GC()
		runtime.ReadMemStats(&after)
		took := int64(after.HeapAlloc-before.HeapAlloc) / int64(len(kept))
		got := kept[0].Footprint()
		if took > 2000 && (got < took*2/3 || got > took*3/2) {
			t.Errorf("%s: estimated %d bytes, measured %d (%d encoded)", name, got, took, len(body))
		}
		runtime.KeepAlive(kept)
	}
}
