package shard

import (
	"errors"
	"fmt"
)

// ErrNewer says that a command was made by a newer version, whose meaning is not known here. It must not be
// skipped: this replica would become another than the others.
var ErrNewer = errors.New("command is of a newer version")

// ErrMalformed says that bytes are no command.
var ErrMalformed = errors.New("malformed command")

// Decode reads a command into c, reusing its lists: what was decoded into c before is overwritten. Payloads are
// parts of data. Errors are ErrNewer or ErrMalformed, wrapped.
func (c *Command) Decode(data []byte) error {
	var d decoder
	return d.decode(c, data, nil)
}

// Empty says whether the command does nothing.
func (c *Command) Empty() bool {
	return len(c.LaneOpen) == 0 && len(c.LaneForget) == 0 && len(c.Start) == 0 && len(c.End) == 0 && len(c.Limits) == 0 &&
		len(c.Attach) == 0 && len(c.Leave) == 0 && len(c.AckRefusals) == 0 && len(c.Confirm) == 0 && len(c.Fail) == 0 && len(c.Note) == 0 &&
		len(c.Rejected) == 0 && len(c.GiveUp) == 0 && len(c.Heard) == 0 && len(c.Mark) == 0 && len(c.Trim) == 0 &&
		len(c.DropUpload) == 0 && len(c.Forget) == 0 && len(c.Publish) == 0 && len(c.Evict) == 0 && len(c.Part) == 0 &&
		len(c.Share) == 0 && len(c.Join) == 0 && len(c.Quit) == 0 && len(c.Stand) == 0 && len(c.Rename) == 0 &&
		len(c.Resume) == 0 && len(c.Cut) == 0 && len(c.Interrupt) == 0
}

// Reset empties the command and keeps its memory.
func (c *Command) Reset() {
	clear(c.Publish) // payloads and refusals are not to be held
	clear(c.Part)
	clear(c.Note)
	*c = Command{LaneOpen: c.LaneOpen[:0], LaneForget: c.LaneForget[:0], Start: c.Start[:0], End: c.End[:0],
		Limits: c.Limits[:0], Attach: c.Attach[:0], Leave: c.Leave[:0], AckRefusals: c.AckRefusals[:0],
		Confirm: c.Confirm[:0], Fail: c.Fail[:0], Note: c.Note[:0], Rejected: c.Rejected[:0], GiveUp: c.GiveUp[:0], Heard: c.Heard[:0],
		Mark: c.Mark[:0], Trim: c.Trim[:0], DropUpload: c.DropUpload[:0], Forget: c.Forget[:0], Publish: c.Publish[:0], Evict: c.Evict[:0],
		Part: c.Part[:0], Share: c.Share[:0], Join: c.Join[:0], Quit: c.Quit[:0], Stand: c.Stand[:0], Rename: c.Rename[:0],
		Resume: c.Resume[:0], Cut: c.Cut[:0], Interrupt: c.Interrupt[:0]}
}

// decoder reads commands. Its memory is reused: what it decoded is valid until the next command.
type decoder struct {
	Fields
	intern    func([]byte) string // of addresses; may be nil
	addresses []string
	ranges    []Range   // of all items; items hold parts of it
	refusals  []Refusal // of all items
	keys      []Key     // likewise
	also      []Also    // likewise
}

func (d *decoder) decode(c *Command, data []byte, intern func([]byte) string) error {
	c.Reset()
	d.Fields = ReadFields(data)
	d.intern = intern
	d.addresses, d.ranges, d.refusals, d.keys, d.also = d.addresses[:0], d.ranges[:0], d.refusals[:0], d.keys[:0], d.also[:0]
	if v := d.Byte(); d.Err() == nil && v != commandVersion {
		d.Fail(fmt.Errorf("%w: version %d, known is %d", ErrNewer, v, commandVersion))
	}
	if features := d.Uint(); features != 0 {
		d.Fail(fmt.Errorf("%w: features %#x", ErrNewer, features))
	}
	for last := byte(0); d.Len() > 0; {
		tag := d.Byte()
		if tag <= last {
			d.Fail(errors.New("sections are out of order"))
		}
		last = tag
		d.section(c, tag)
	}
	switch err := d.Done(); {
	case err == nil:
		return nil
	case errors.Is(err, ErrNewer):
		c.Reset()
		return err
	case errors.Is(err, ErrNewerRecord):
		c.Reset()
		return fmt.Errorf("%w: %w", ErrNewer, err)
	default:
		c.Reset()
		return fmt.Errorf("%w: %w", ErrMalformed, err)
	}
}

func (d *decoder) section(c *Command, tag byte) {
	switch tag {
	case tagLaneOpen:
		c.LaneOpen = items(d, c.LaneOpen, 2, func() LaneOpen { return LaneOpen{Router: d.Text(), Boot: d.Uint()} })
	case tagLaneForget:
		c.LaneForget = items(d, c.LaneForget, 1, d.Uint)
	case tagStart:
		c.Start = items(d, c.Start, 12, func() Start {
			return Start{Sub: d.Uint(), Address: d.Text(), Limits: d.Limits(), Owner: d.Text(), Name: d.Text()}
		})
	case tagEnd:
		c.End = items(d, c.End, 1, d.Uint)
	case tagLimits:
		c.Limits = items(d, c.Limits, 9, func() SetLimits { return SetLimits{Sub: d.Uint(), Limits: d.Limits()} })
	case tagAttach:
		c.Attach = items(d, c.Attach, 5, func() Attach {
			return Attach{Sub: d.Uint(), Gen: d.Uint(), Boot: d.Uint(), Mark: d.Uint(), Router: d.Text()}
		})
	case tagLeave:
		c.Leave = items(d, c.Leave, 3, func() Leave { return Leave{Sub: d.Uint(), Gen: d.Uint(), Mark: d.Uint()} })
	case tagAckRefusals:
		c.AckRefusals = items(d, c.AckRefusals, 2, func() AckRefusals { return AckRefusals{Lane: d.Uint(), Through: d.Uint()} })
	case tagConfirm:
		c.Confirm = items(d, c.Confirm, 2, d.confirm)
	case tagFail:
		c.Fail = items(d, c.Fail, 4, func() Fail {
			return Fail{Sub: d.Uint(), Seq: d.Uint(), Count: d.Uint32(), Failures: d.Uint32()}
		})
	case tagInterrupt:
		c.Interrupt = items(d, c.Interrupt, 2, func() Interrupt { return Interrupt{Sub: d.Uint(), Through: d.Uint()} })
	case tagRejected:
		c.Rejected = items(d, c.Rejected, 2, d.confirm)
	case tagGiveUp:
		c.GiveUp = items(d, c.GiveUp, 3, d.giveUp)
	case tagHeard:
		c.Heard = items(d, c.Heard, 2, func() Heard { return Heard{Sub: d.Uint(), Version: d.Uint()} })
	case tagMark:
		c.Mark = items(d, c.Mark, 2, func() Mark { return Mark{Sub: d.Uint(), Mark: d.Uint()} })
	case tagTrim:
		c.Trim = items(d, c.Trim, 7, func() Trim { return Trim{Topic: d.Uint(), Range: d.span()} })
	case tagAddresses:
		d.addresses = items(d, d.addresses, 1, d.address)
	case tagPublish:
		c.Publish = items(d, c.Publish, 5, d.publish)
	case tagEvict:
		c.Evict = items(d, c.Evict, 3, d.giveUp)
	case tagLife:
		d.lives(c)
	case tagDropUpload:
		c.DropUpload = items(d, c.DropUpload, 2, func() DropUpload { return DropUpload{Lane: d.Uint(), Upload: d.Uint()} })
	case tagPart:
		c.Part = items(d, c.Part, 4, func() Part { return Part{Lane: d.Uint(), Upload: d.Uint(), Offset: d.Uint(), Payload: d.Bytes()} })
	case tagRest:
		d.rests(c)
	case tagNote:
		c.Note = items(d, c.Note, 3, func() Note { return Note{Sub: d.Uint(), Seq: d.Uint(), Notes: d.Bytes()} })
	case tagForget:
		c.Forget = items(d, c.Forget, 1, d.Uint)
	case tagKey:
		ofItems(d, c.Publish, func(p *Publish) bool {
			d.keys = append(d.keys, Key{Producer: d.Digest(), ID: d.Digest(), Page: d.Window()})
			p.Key = &d.keys[len(d.keys)-1]
			return true
		})
	case tagShare:
		c.Share = items(d, c.Share, 1, d.Uint)
	case tagJoin:
		c.Join = items(d, c.Join, 4, d.join)
	case tagQuit:
		c.Quit = items(d, c.Quit, 4, func() Quit { return Quit(d.join()) })
	case tagStand:
		c.Stand = items(d, c.Stand, 2, func() Stand { return Stand{Sub: d.Uint(), Standing: d.Standing()} })
	case tagRename:
		c.Rename = items(d, c.Rename, 2, func() Rename { return Rename{Sub: d.Uint(), Name: d.Text()} })
	case tagResume:
		c.Resume = items(d, c.Resume, 1, d.Uint)
	case tagCut:
		c.Cut = items(d, c.Cut, 5, func() Cut {
			return Cut{Sub: d.Uint(), Cause: d.cause(), At: Position{Seq: d.Uint(), Totals: d.Totals()}}
		})
	case tagSelector:
		ofItems(d, c.Start, func(s *Start) bool {
			s.Selector = d.Text()
			return s.Selector != ""
		})
	case tagAlso:
		ofItems(d, c.Publish, func(p *Publish) bool {
			p.Also = d.alsos()
			return len(p.Also) > 0
		})
	case tagApart:
		ofItems(d, c.Publish, func(p *Publish) bool {
			p.Apart = d.Uint()
			return p.Apart > 0
		})
	default:
		d.Fail(fmt.Errorf("%w: part %d", ErrNewer, tag))
	}
}

// items appends the items of a section to list. Each takes at least size bytes.
func items[T any](d *decoder, list []T, size int, one func() T) []T {
	n := d.Count(size)
	if n == 0 {
		d.Fail(errors.New("a section is empty"))
	}
	for range n {
		x := one()
		if d.Err() != nil {
			break
		}
		list = append(list, x)
	}
	return list
}

// lives sets the Life of publishes, which have been read before.
func (d *decoder) lives(c *Command) {
	ofItems(d, c.Publish, func(p *Publish) bool {
		p.Life = Life{TTL: d.Uint32(), Until: int64(d.Uint())}
		return p.Life.Until >= 0 && p.Life != Life{}
	})
}

// rests sets what of publishes was uploaded.
func (d *decoder) rests(c *Command) {
	ofItems(d, c.Publish, func(p *Publish) bool {
		p.Upload, p.Rest = d.Uint(), d.Uint()
		return p.Upload != 0 || p.Rest != 0
	})
}

func (d *decoder) alsos() []Also {
	start := len(d.also)
	for range d.Count(3) {
		x := Also{Topic: d.Uint(), Page: d.Window()}
		if d.Err() != nil {
			break
		}
		d.also = append(d.also, x)
	}
	return d.also[start:len(d.also):len(d.also)]
}

// ofItems reads a section about some of the items of another one, each of which takes at least two bytes and says something.
func ofItems[T any](d *decoder, of []T, one func(*T) bool) {
	next := uint64(0)
	n := d.Count(2)
	if n == 0 {
		d.Fail(errors.New("a section is empty"))
	}
	for range n {
		i := d.Uint()
		if d.Err() == nil && (i < next || i >= uint64(len(of)) || !one(&of[i])) {
			d.Fail(errors.New("what is said of an item is out of order or says nothing"))
		}
		if d.Err() != nil {
			return
		}
		next = i + 1
	}
}

func (d *decoder) join() Join {
	return Join{Sub: d.Uint(), Boot: d.Uint(), Mark: d.Uint(), Router: d.Text()}
}

func (d *decoder) confirm() Confirm { return Confirm{Sub: d.Uint(), Ranges: d.spans()} }

func (d *decoder) giveUp() GiveUp {
	return GiveUp{Sub: d.Uint(), Cause: d.cause(), Ranges: d.spans()}
}

func (d *decoder) cause() Cause {
	c := Cause(d.Byte())
	if c >= Causes {
		d.Fail(fmt.Errorf("%w: cause %d", ErrNewer, c))
	}
	return c
}

func (d *decoder) spans() []Range {
	start := len(d.ranges)
	for range d.Count(6) {
		r := d.span()
		if d.Err() != nil {
			break
		}
		d.ranges = append(d.ranges, r)
	}
	return d.ranges[start:len(d.ranges):len(d.ranges)]
}

func (d *decoder) span() Range {
	r := Range{From: d.Uint()}
	r.Through = r.From + uint64(d.Int())
	r.Before = d.Totals()
	r.At.Messages = r.Before.Messages + uint64(d.Int())
	r.At.Bytes = r.Before.Bytes + uint64(d.Int())
	return r
}

func (d *decoder) address() string {
	b := d.Bytes()
	if d.intern != nil {
		return d.intern(b)
	}
	return string(b)
}

func (d *decoder) publish() Publish {
	p := Publish{Lane: d.Uint(), N: d.Uint(), Verdict: Verdict(d.Byte())}
	if i := d.Uint(); i < uint64(len(d.addresses)) {
		p.Address = d.addresses[i]
	} else {
		d.Fail(errors.New("an address is not in the command"))
	}
	switch p.Verdict {
	case Keep, NoView, Void, Known, Selected:
		p.Payload = d.Bytes()
	case Refuse:
		d.refusals = append(d.refusals, d.Refusal())
		p.Refusal = &d.refusals[len(d.refusals)-1]
	default:
		d.Fail(fmt.Errorf("%w: verdict %d", ErrNewer, p.Verdict))
	}
	return p
}
