package shard

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// errMalformed is returned for bytes that are not a valid command.
var errMalformed = errors.New("malformed command")

// Decode replaces c with the command encoded in data, reusing c's memory. Payloads alias data. On error c is empty. The error
// wraps pb.ErrNewer if the command needs a higher feature level; any other error means that the command is malformed.
func (c *Command) Decode(data []byte) error {
	var d decoder
	return d.decode(c, data, nil)
}

// decoder decodes commands. An encoded command is a protobuf header with the infrequent operations, followed by one binary
// section for each kind of per-message operation. The header gives the number of items in each section.
//
// A decoded command points into the decoder's buffers, and is valid until the next call to decode.
type decoder struct {
	fieldReader
	size   int // the length of the encoded command
	header pb.ShardCommand
	// A publish that the leader has refused has a pb.Refusal instead of a payload. The header lists these refusals in the order
	// of the publishes, and this field holds the ones that decoder.publish has not yet taken.
	refusals []*pb.Refusal

	addresses []string
	ranges    []Range
	keys      []DedupKey
}

// decode implements Command.Decode. If intern is not nil, it converts the address of each publish to a string, so that the caller
// can reuse existing strings.
func (d *decoder) decode(c *Command, data []byte, intern func([]byte) string) error {
	c.Reset()
	d.fieldReader = fieldReader{codec.Reader{Buf: data}}
	d.size = len(data)
	d.addresses = d.addresses[:0]
	d.ranges = d.ranges[:0]
	d.keys = d.keys[:0]
	d.readHeader(c)
	d.readSections(c, intern)
	err := d.Finish()
	if err == nil {
		return nil
	}
	c.Reset()
	if errors.Is(err, pb.ErrNewer) {
		// Do not wrap the error in errMalformed. Replicas skip a malformed command, but newer replicas may apply this command, so
		// this replica would diverge by skipping it.
		return err
	}
	return fmt.Errorf("%w: %w", errMalformed, err)
}

func (d *decoder) readHeader(c *Command) {
	h := &d.header
	if err := pb.Unmarshal(d.Bytes(), h); err != nil {
		d.Fail(err)
		return
	}
	c.OpenStream = h.OpenStream
	c.DeleteStream = h.DeleteStream
	c.Share = h.Share
	c.DeleteCursor = h.DeleteCursor
	c.Attach = h.Attach
	c.Detach = h.Detach
	c.JoinShared = h.JoinShared
	c.LeaveShared = h.LeaveShared
	c.AckRefusals = h.AckRefusals
	c.Interrupt = h.Interrupt
	c.FlagSuperseded = h.FlagSuperseded
	c.Annotate = h.Annotate
	c.AckGap = h.AckGap
	c.ReportReplaced = h.ReportReplaced
	c.ResumeCursor = h.ResumeCursor
	c.RaiseHighWaterMark = h.RaiseHighWaterMark
	c.DeleteDedupPage = h.DeleteDedupPage
	c.DeleteSource = h.DeleteSource
	c.Rename = h.Rename
	c.Fork = h.Fork
	c.Rebind = h.Rebind
	c.MetaRequest = h.MetaRequest
	c.EndTransaction = h.EndTransaction
	c.Recover = h.Recover
	d.checkCause(uint64(h.Recover.GetCause()))
	for _, x := range h.CreateCursor {
		c.CreateCursor = append(c.CreateCursor, CreateCursor{Sub: x.Sub, Address: string(x.Address),
			Selector: string(x.Selector), Owner: string(x.Owner), Name: string(x.Name), Limits: d.limits(x.Limits),
			Definition: string(x.Definition)})
	}
	for _, x := range h.SetLimits {
		c.SetLimits = append(c.SetLimits, SetLimits{Sub: x.Sub, Limits: d.limits(x.Limits)})
	}
	for _, x := range h.AbortUpload {
		c.AbortUpload = append(c.AbortUpload, UploadID{Stream: x.Stream, Upload: x.Upload})
	}
	for _, x := range h.SuspendCursor {
		c.SuspendCursor = append(c.SuspendCursor,
			SuspendCursor{Sub: x.Sub, Cause: d.checkCause(uint64(x.Cause)), At: positionFromProto(x.At)})
	}
	c.Prepend = h.Prepend
	for _, x := range h.Seek {
		c.Seek = append(c.Seek, Seek{Sub: x.Sub, ID: x.Id, To: positionFromProto(x.To), Delivered: x.Delivered,
			Adjusted: x.Adjusted, GapCause: d.checkCause(uint64(x.GapCause))})
	}
	for _, x := range h.SetStatus {
		c.SetStatus = append(c.SetStatus, SetStatus{Sub: x.Sub, Status: statusFromProto(x.Status)})
	}
}

func (d *decoder) limits(b []byte) model.Limits {
	limits, err := model.DecodeLimits(b)
	if err != nil {
		d.Fail(err)
	}
	return limits
}

func (d *decoder) readSections(c *Command, intern func([]byte) string) {
	h := &d.header
	d.refusals = h.Refusals
	c.Ack = readSection(d, c.Ack, h.AckCount, d.ack)
	c.FailDelivery = readSection(d, c.FailDelivery, h.FailDeliveryCount, func(x *FailDelivery) {
		*x = FailDelivery{Sub: d.Uint(), Seq: d.Uint(), Count: d.Uint32(), Failures: d.Uint32(), RetryAt: int64(d.Uint())}
	})
	c.Rejected = readSection(d, c.Rejected, h.RejectedCount, d.ack)
	c.Drop = readSection(d, c.Drop, h.DropCount, d.drop)
	c.Trim = readSection(d, c.Trim, h.TrimCount, func(x *Trim) { *x = Trim{Feed: d.Uint(), Range: d.oneRange()} })
	c.Evict = readSection(d, c.Evict, h.EvictCount, d.drop)
	c.Publish = readSection(d, c.Publish, h.PublishCount, func(p *StreamPublish) { d.publish(p, intern) })
	c.Redeliver = readSection(d, c.Redeliver, h.RedeliverCount, d.redeliver)
	c.EditDrops = readSection(d, c.EditDrops, h.EditDropsCount, func(x *EditDrops) {
		*x = EditDrops{Sub: d.Uint(), Moved: d.Uint() != 0, Shrink: d.Uint(), Ranges: d.rangeList()}
	})
	c.Part = readSection(d, c.Part, h.PartCount, func(x *Part) {
		x.Stream = d.Uint()
		x.Upload = d.Uint()
		x.Offset = d.Uint()
		x.Payload, x.PayloadOffset = d.payload()
	})
	if len(d.refusals) > 0 {
		d.Fail(errors.New("more refusals than refused publishes"))
	}
}

// readSection appends n items to list. It stops at the first error, so a corrupt n cannot cause a large allocation.
func readSection[T any](d *decoder, list []T, n uint32, read func(*T)) []T {
	for ; n > 0 && d.Err == nil; n-- {
		var zero T
		list = append(list, zero)
		read(&list[len(list)-1])
	}
	return list
}

func (d *decoder) ack(x *Ack) { x.Sub, x.Ranges = d.Uint(), d.rangeList() }

func (d *decoder) drop(x *Drop) { x.Sub, x.Cause, x.Ranges = d.Uint(), d.cause(), d.rangeList() }

func (d *decoder) redeliver(x *Redeliver) {
	x.Original = d.oneRange()
	x.Copy = d.copy()
	x.Address = string(d.Bytes())
	x.Expiry = Expiry{TTL: d.Uint32(), Until: int64(d.Uint())}
	x.Delay = Delay{Millis: int64(d.Uint()), Until: int64(d.Uint())}
	x.Group = d.Uint()
	x.Priority = Priority(d.Byte())
	d.Require(isPriority(int32(x.Priority)))
	x.Payload, x.PayloadOffset = d.payload()
	// No time may be negative, and a delay sets at most one of Millis and Until. Together, that means that the smaller of the two
	// is 0.
	d.Require(x.Expiry.Until >= 0 && min(x.Delay.Millis, x.Delay.Until) == 0)
}

func (d *decoder) rangeList() []Range {
	start := len(d.ranges)
	for range d.Count(6) { // a range has six varints, and so at least 6 bytes
		d.ranges = append(d.ranges, d.oneRange())
	}
	// All lists share one buffer. The capacity limit keeps an append to this list from overwriting the next list.
	return d.ranges[start:len(d.ranges):len(d.ranges)]
}

func (d *decoder) oneRange() Range {
	r := Range{From: d.Uint()}
	r.Through = r.From + uint64(d.Int())
	r.Before = d.totals()
	r.After.Messages = r.Before.Messages + uint64(d.Int())
	r.After.Bytes = r.Before.Bytes + uint64(d.Int())
	return r
}

// payload returns a payload, which is not copied, and the payload's offset in the command.
func (d *decoder) payload() (payload []byte, offset int) {
	payload = d.Bytes()
	return payload, d.size - len(d.Buf) - len(payload)
}

func (d *decoder) publish(p *StreamPublish, intern func([]byte) string) {
	p.Stream = d.Uint()
	p.Number = d.Uint()
	decision := d.Byte()
	p.Decision = Decision(decision &^ (decisionHasOrigin | decisionHasExtension))
	flags := d.Byte()
	index := d.Uint()
	if p.Decision > DecisionNotice {
		d.Fail(fmt.Errorf("%w: publish with decision %d", pb.ErrNewer, p.Decision))
	}
	// A command encodes each address once. Later publishes refer to the address by index; see addressTable.
	if flags&publishNewAddress != 0 {
		if intern == nil {
			d.addresses = append(d.addresses, string(d.Bytes()))
		} else {
			d.addresses = append(d.addresses, intern(d.Bytes()))
		}
	}
	if index >= uint64(len(d.addresses)) {
		d.Fail(fmt.Errorf("undefined address index %d", index))
		return
	}
	p.Address = d.addresses[index]
	if flags&^publishNewAddress != 0 {
		d.optionalFields(p, flags)
	}
	if decision&decisionHasExtension != 0 {
		p.Priority, p.ValueKey = d.extension()
	}
	if decision&decisionHasOrigin != 0 {
		p.Origin = &Origin{Origin: d.Origin(), User: string(d.Bytes())}
	}
	d.Require(p.Decision != DecisionNotice || p.Origin != nil)
	if p.Decision == DecisionTransaction {
		p.Transaction = new(Transaction)
		if err := proto.Unmarshal(d.Bytes(), p.Transaction); err != nil {
			d.Fail(err)
		}
	}
	switch {
	case p.Decision != DecisionRefuse:
		p.Payload, p.PayloadOffset = d.payload()
	case len(d.refusals) > 0:
		// A refused publish has no payload, and takes the next refusal from the header.
		p.Refusal = d.refusals[0]
		d.refusals = d.refusals[1:]
	default:
		d.Fail(errors.New("refused publish has no refusal"))
	}
}

// optionalFields reads the fields whose bits are set in flags. Encode sets a bit only for a nonzero field, so a field that
// decodes to zero means that the command is malformed.
func (d *decoder) optionalFields(p *StreamPublish, flags byte) {
	if flags&publishExpiry != 0 {
		p.Expiry = d.expiry()
	}
	if flags&publishUpload != 0 {
		p.Upload, p.TailSize = d.Uint(), d.Uint()
		d.Require(p.Upload != 0 || p.TailSize != 0)
	}
	if flags&publishKey != 0 {
		d.keys = append(d.keys, DedupKey{Producer: d.Digest(), ID: d.Digest(), Page: d.window()})
		p.Key = &d.keys[len(d.keys)-1]
	}
	if flags&publishKeyUser != 0 {
		user := string(d.Bytes())
		d.Require(p.Key != nil && user != "")
		if p.Key != nil {
			p.Key.User = user
		}
	}
	if flags&publishFilteredFeeds != 0 {
		// Count takes the minimum size of an entry, to reject a count that the remaining bytes cannot hold. An entry has three
		// varints, and so at least 3 bytes.
		p.FilteredFeeds = make([]FilteredFeed, d.Count(3))
		for i := range p.FilteredFeeds {
			p.FilteredFeeds[i] = FilteredFeed{Feed: d.Uint(), Page: d.window()}
		}
		d.Require(len(p.FilteredFeeds) > 0)
	}
	if flags&publishDelay != 0 {
		p.Delay = d.delay()
	}
	if flags&publishGroup != 0 {
		p.Group = d.group()
	}
}

func (d *decoder) window() DedupWindow {
	return DedupWindow{Millis: d.Uint(), Messages: d.Uint()}
}
