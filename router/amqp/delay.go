package amqp

import (
	"fmt"
	"maps"
	"math"
	"time"
)

// Message annotations of the AMQP JMS mapping that delay the delivery of a message.
const (
	// AnnotationDeliveryTime is the earliest time of delivery: a timestamp, or an integer of Unix milliseconds.
	AnnotationDeliveryTime Symbol = "x-opt-delivery-time"
	// AnnotationDeliveryDelay is an integer of milliseconds after the message's arrival.
	AnnotationDeliveryDelay Symbol = "x-opt-delivery-delay"
)

// Delay is the delivery delay that a message asks for. The zero value means no delay. At most one field is set.
type Delay struct {
	Until  int64 // Unix milliseconds
	Millis int64
}

// Remaining returns how many milliseconds a message has to wait. now is the message's arrival time, in Unix milliseconds.
func (d Delay) Remaining(now int64) int64 { return max(d.Until-now, d.Millis) }

// Delay returns the message's delivery delay. If the message has both annotations, AnnotationDeliveryTime takes precedence.
//
// Delay returns an error if the same annotation occurs twice. The reason is that the annotation must be removed if the message
// later becomes a dead letter, and an Edit cannot remove a key that occurs twice.
func (s *Sections) Delay() (Delay, error) {
	if !s.Has(SectionMessageAnnotations) {
		return Delay{}, nil
	}
	var d Delay
	var times, delays int
	for entries := s.Map(SectionMessageAnnotations); entries.Next(); {
		var err error
		switch key := entries.Key(); {
		case key.Is(string(AnnotationDeliveryTime)):
			times++
			d.Until, err = delayMillis(AnnotationDeliveryTime, entries.Value())
		case key.Is(string(AnnotationDeliveryDelay)):
			delays++
			d.Millis, err = delayMillis(AnnotationDeliveryDelay, entries.Value())
		}
		if err != nil {
			return Delay{}, err
		}
	}
	if times > 1 || delays > 1 {
		return Delay{}, fmt.Errorf("message annotations %s and %s may each occur only once", AnnotationDeliveryTime, AnnotationDeliveryDelay)
	}
	if d.Until != 0 {
		d.Millis = 0
	}
	return d, nil
}

// MaxRetryDelay is the longest [Modified.RetryDelay]. In milliseconds, 50 days would overflow 32 bits.
const MaxRetryDelay = 49 * 24 * time.Hour

// RetryDelay returns how many milliseconds the consumer wants the redelivery to be delayed. now is the current time in Unix
// milliseconds. A consumer asks for a delay by putting AnnotationDeliveryTime or AnnotationDeliveryDelay in the outcome. The
// result is 0 if neither is present, and otherwise at least 1. An invalid value, or a delay above MaxRetryDelay, is an error.
func (s Modified) RetryDelay(now int64) (uint32, error) {
	key := AnnotationDeliveryTime
	if s.MessageAnnotations[key] == nil {
		key = AnnotationDeliveryDelay
	}
	value := s.MessageAnnotations[key]
	if value == nil {
		return 0, nil
	}
	millis, err := delayMillis(key, AppendValue(nil, value))
	if err != nil {
		return 0, err
	}
	if key == AnnotationDeliveryTime {
		millis -= now
	}
	if millis > MaxRetryDelay.Milliseconds() {
		return 0, fmt.Errorf("message annotation %s is %v; it must delay a retry by at most %.0f days", key, value, MaxRetryDelay.Hours()/24)
	}
	return uint32(max(millis, 1)), nil
}

// WithoutRetryDelay returns s without the annotations of [Modified.RetryDelay].
func (s Modified) WithoutRetryDelay() Modified {
	s.MessageAnnotations = maps.Clone(s.MessageAnnotations)
	delete(s.MessageAnnotations, AnnotationDeliveryTime)
	delete(s.MessageAnnotations, AnnotationDeliveryDelay)
	return s
}

// delayMillis decodes the value of a delay annotation. Null means 0.
func delayMillis(key Symbol, v Raw) (int64, error) {
	n, ok := v.Int64()
	if u, unsigned := v.Uint64(); unsigned {
		n, ok = int64(min(u, math.MaxInt64)), true
	} else if !ok && key == AnnotationDeliveryTime {
		n, ok = v.Timestamp()
	}
	if v.IsNull() || (ok && n >= 0) {
		return n, nil
	}
	// The error quotes the start of an invalid value. For a large value, name only the type, because decoding can take many times
	// the encoded size in memory.
	const maxQuoted = 256
	var value any = typeName(v[0])
	if len(v) <= maxQuoted {
		value, _ = v.Value()
	}
	want := "milliseconds as an integer"
	if key == AnnotationDeliveryTime {
		want = "a timestamp, or Unix milliseconds as an integer"
	}
	return 0, fmt.Errorf("message annotation %s is %.40q; it must be %s, and not negative", key, fmt.Sprint(value), want)
}
