package shard

import (
	"encoding/binary"
	"fmt"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// fieldReader adds the shard's own field types to a codec.Reader.
type fieldReader struct{ codec.Reader }

func (f *fieldReader) totals() Totals { return Totals{Messages: f.Uint(), Bytes: f.Uint()} }

// expiry reads an Expiry, which must not be zero.
func (f *fieldReader) expiry() Expiry {
	e := Expiry{TTL: f.Uint32(), Until: int64(f.Uint())}
	f.Require(e.Until >= 0 && e != Expiry{})
	return e
}

// delay reads a Delay, which must not be zero.
func (f *fieldReader) delay() Delay {
	d := Delay{Millis: int64(f.Uint()), Until: int64(f.Uint())}
	relative := d.Millis > 0 && d.Until == 0
	absolute := d.Until > 0 && d.Millis == 0
	f.Require(relative || absolute)
	return d
}

// group reads the hash of a group-id, which must not be zero.
func (f *fieldReader) group() uint64 {
	hash := f.Uint()
	f.Require(hash != 0)
	return hash
}

// copy reads a Copy, which must name a subscription.
func (f *fieldReader) copy() Copy {
	c := Copy{Sub: f.Uint(), Seq: f.Uint(), Age: f.Uint()}
	f.Require(c.Sub != 0)
	return c
}

func (f *fieldReader) cause() model.Cause { return f.checkCause(f.Uint()) }

func (f *fieldReader) checkCause(v uint64) model.Cause {
	cause, err := parseCause(v)
	if err != nil {
		f.Fail(err)
	}
	return cause
}

// parseCause converts an encoded cause. An unknown cause can only come from a newer version.
func parseCause(v uint64) (model.Cause, error) {
	if v >= model.NumCauses {
		return 0, fmt.Errorf("%w: unknown cause %d", pb.ErrNewer, v)
	}
	return model.Cause(v), nil
}

func appendTotals(b []byte, t Totals) []byte {
	return binary.AppendUvarint(binary.AppendUvarint(b, t.Messages), t.Bytes)
}

func appendDelay(b []byte, d Delay) []byte {
	return codec.AppendUints(b, uint64(d.Millis), uint64(d.Until))
}

func appendCopy(b []byte, c Copy) []byte { return codec.AppendUints(b, c.Sub, c.Seq, c.Age) }

// An encoded publish or message record can have an extension: a second byte of flags, followed by the fields whose flags are set.
// These are the flags of that byte.
const (
	extensionPriority = 1 << iota
	extensionValueKey
	extensionKnownFlags = 1<<iota - 1
)

func needsExtension(priority Priority, valueKey model.Digest) bool {
	return priority != 0 || valueKey != model.Digest{}
}

func appendExtension(b []byte, priority Priority, valueKey model.Digest) []byte {
	b = append(b, 0)
	flags := len(b) - 1
	if priority != 0 {
		b[flags] |= extensionPriority
		b = append(b, byte(priority))
	}
	if valueKey != (model.Digest{}) {
		b[flags] |= extensionValueKey
		b = append(b, valueKey[:]...)
	}
	return b
}

func (f *fieldReader) extension() (priority Priority, valueKey model.Digest) {
	flags := f.Byte()
	if flags&^extensionKnownFlags != 0 {
		f.Fail(fmt.Errorf("%w: extension flags %#x", pb.ErrNewer, flags))
	}
	if flags&extensionPriority != 0 {
		priority = Priority(f.Byte())
		f.Require(priority != 0 && isPriority(int32(priority)))
	}
	if flags&extensionValueKey != 0 {
		valueKey = f.Digest()
		f.Require(valueKey != model.Digest{})
	}
	return priority, valueKey
}
