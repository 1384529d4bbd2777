package shard

import (
	"bytes"
	"math"
	"slices"
	"testing"
)

func TestKeysSortNumericallyAndParseBack(t *testing.T) {
	values := []uint64{0, 1, 255, 256, math.MaxUint64 - 1, math.MaxUint64}
	for _, kind := range keyKinds {
		var keys [][]byte
		switch kind.numbers() {
		case 0:
			keys = append(keys, appendKey(nil, kind))
		case 1:
			for _, a := range values {
				keys = append(keys, appendKey(nil, kind, a))
			}
		case 2:
			for _, a := range values {
				for _, b := range values {
					keys = append(keys, appendKey(nil, kind, a, b))
				}
			}
		}
		if !slices.IsSortedFunc(keys, bytes.Compare) {
			t.Errorf("keys of kind %c are not in order", kind)
		}
		for _, key := range keys {
			k, a, b, ok := parseKey(key)
			var again []byte
			switch kind.numbers() {
			case 0:
				again = appendKey(nil, k)
			case 1:
				again = appendKey(nil, k, a)
			case 2:
				again = appendKey(nil, k, a, b)
			}
			if !ok || !bytes.Equal(again, key) {
				t.Errorf("key %x parsed as %c %d %d %v", key, k, a, b, ok)
			}
			if after := appendKeyAfter(nil, kind); bytes.Compare(key, after) >= 0 {
				t.Errorf("key %x is not before the end %x of its kind", key, after)
			}
		}
	}
}

func TestAppendKeyAfter(t *testing.T) {
	for _, a := range []uint64{0, 254, 255, 1 << 20, math.MaxUint64 - 1, math.MaxUint64} {
		after := appendKeyAfter(nil, keyMessage, a)
		if last := appendKey(nil, keyMessage, a, math.MaxUint64); bytes.Compare(last, after) >= 0 {
			t.Errorf("%x, the last of feed %d, is not before %x", last, a, after)
		}
		if a == math.MaxUint64 {
			continue
		}
		if next := appendKey(nil, keyMessage, a+1, 0); bytes.Compare(next, after) < 0 {
			t.Errorf("%x, the first of feed %d, is before %x, the end of feed %d", next, a+1, after, a)
		}
	}
}

func TestParseKeyRejectsInvalidKeys(t *testing.T) {
	for _, key := range []string{"", "z", "h1", "t", "t1234567", "m12345678", "m1234567812345678x"} {
		if kind, _, _, ok := parseKey([]byte(key)); ok {
			t.Errorf("%q was parsed as a key of kind %c", key, kind)
		}
	}
}
