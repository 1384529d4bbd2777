package transcript

import (
	"errors"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// Frame is a frame in words.
type Frame struct {
	Name    string // "open", "transfer", "sasl-init"; "heartbeat" for an empty one, "unreadable" for what can't be decoded
	Fields  Object
	Payload []byte // what follows the performative: a slice of the frame's body
}

// Decode puts the body of a frame of type amqp.FrameAMQP or amqp.FrameSASL into words. Nothing but Payload refers to body.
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
		return unreadable(typ, body, errors.New("it begins with no composite type of a frame"))
	}
	p := painter{secret: typ == amqp.FrameSASL || strings.HasPrefix(c.name, "sasl-")}
	o := p.composite(c, fields, c.name)
	return Frame{Name: c.name, Fields: o, Payload: rest}
}

func unreadable(typ uint8, body []byte, err error) Frame {
	o := Object{Members: []Member{{"reason", err.Error()}}}
	if typ == amqp.FrameAMQP {
		o.Members = append(o.Members, Member{"bytes", (&painter{}).bytes(body)})
	}
	return Frame{Name: "unreadable", Fields: o}
}

// String is the frame as one line.
func (f *Frame) String() string {
	line := f.Name
	if len(f.Fields.Members) > 0 {
		line += " " + f.Fields.String()
	}
	return line
}
