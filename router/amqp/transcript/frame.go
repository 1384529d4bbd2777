package transcript

import (
	"errors"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// A Frame is a frame prepared for display.
type Frame struct {
	Name    string // the performative, such as "open" or "sasl-init"; or "heartbeat" or "unreadable"
	Fields  Object
	Payload []byte // the bytes after the performative; aliases the frame body
}

// Decode prepares a frame's body for display. typ is amqp.FrameAMQP or amqp.FrameSASL. A malformed body yields a Frame named
// "unreadable". The result shares no memory with body, except for Frame.Payload.
func Decode(typ uint8, body []byte) Frame {
	if len(body) == 0 && typ == amqp.FrameAMQP {
		return Frame{Name: "heartbeat"}
	}
	v, rest, err := amqp.DecodeValue(body)
	if err != nil {
		return unreadable(typ, body, err)
	}
	d, _ := v.(amqp.Described)
	fields, isList := d.Value.([]any)
	c, known := find(d.Descriptor)
	if !isList || !known {
		return unreadable(typ, body, errors.New("frame body is not a known composite type"))
	}
	p := formatter{secret: typ == amqp.FrameSASL || strings.HasPrefix(c.name, "sasl-")}
	o := p.composite(c, fields, c.name)
	return Frame{Name: c.name, Fields: o, Payload: rest}
}

func unreadable(typ uint8, body []byte, err error) Frame {
	o := Object{Members: []Member{{"reason", err.Error()}}}
	if typ == amqp.FrameAMQP {
		o.Members = append(o.Members, Member{"bytes", (&formatter{}).bytes(body)})
	}
	return Frame{Name: "unreadable", Fields: o}
}

// String returns the name and fields on one line.
func (f *Frame) String() string {
	line := f.Name
	if len(f.Fields.Members) > 0 {
		line += " " + f.Fields.String()
	}
	return line
}
