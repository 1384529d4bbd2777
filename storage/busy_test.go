package storage

import (
	"bytes"
	"encoding/binary"
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlyABusySeriesGetsTablesOfItsOwn(t *testing.T) { synctest.Test(t, testBusySeries) }

func testBusySeries(t *testing.T) {
	const group = 1
	key := func(series string, number int) []byte {
		return binary.BigEndian.AppendUint64([]byte(series), uint64(number))
	}
	var b busySeries
	for i := range keptSamples * sampleInterval / 2 {
		b.count(group, key("m-busy", i))
		b.count(group, key("m-quiet"+string(rune('0'+i%200)), i))
	}
	endOf := func(start []byte) []byte {
		_, end, _ := b.spanPolicy(stateKey(group, stateUser, start))
		return end
	}
	if got, want := endOf([]byte("a")), stateKey(group, stateUser, []byte("m-busy")); !bytes.Equal(got, want) {
		t.Errorf("the table before the busy series ends at %q, want %q", got, want)
	}
	if got, want := endOf(key("m-busy", 7)), stateKey(group, stateUser, key("m-busy", -1)); !bytes.Equal(got, want) {
		t.Errorf("the table of the busy series ends at %q, want %q", got, want)
	}
	_, want, _ := separatePayloads(stateKey(group, stateUser, []byte("m-quiet")))
	if got := endOf([]byte("m-quiet")); !bytes.Equal(got, want) {
		t.Errorf("the table of the quiet series ends at %q, want %q", got, want)
	}
	time.Sleep(2 * busyPeriod)
	if busy := b.list(); len(busy) > 0 {
		t.Errorf("%q is still busy after its references have stopped", busy)
	}
}
