package meta

import (
	"bytes"

	"github.com/posthouse/posthouse/waypoint/rpc"
)

func (*seed) kind() opKind       { return kindSeed }
func (*register) kind() opKind   { return kindRegister }
func (*lost) kind() opKind       { return kindLost }
func (*forget) kind() opKind     { return kindForget }
func (*isolated) kind() opKind   { return kindIsolated }
func (*capture) kind() opKind    { return kindCapture }
func (*activate) kind() opKind   { return kindActivate }
func (*leave) kind() opKind      { return kindLeave }
func (*limitsKept) kind() opKind { return kindLimitsKept }
func (*expire) kind() opKind     { return kindExpire }
func (*remove) kind() opKind     { return kindRemove }
func (*uncapture) kind() opKind  { return kindUncapture }
func (*deleteSub) kind() opKind  { return kindDelete }
func (*heard) kind() opKind      { return kindHeard }
func (*adapt) kind() opKind      { return kindAdapt }

func (o *setPolicy) kind() opKind {
	if o.based {
		return kindPolicyFrom
	}
	return kindPolicy
}

func (o *create) kind() opKind {
	switch {
	case o.identity.Queue:
		return kindCreateKept
	case o.selector != "":
		return kindCreateSome
	case hasLater(o.operator, o.client, o.limits):
		return kindCreateMore
	}
	return kindCreate
}

func (o *setLimits) kind() opKind {
	if hasLater(o.operator, o.client, o.limits) {
		return kindLimitsMore
	}
	return kindLimits
}

func (o *attach) kind() opKind {
	if o.keeps {
		return kindAttachKeep
	}
	return kindAttach
}

func (o *seed) append(b []byte) []byte {
	b = AppendText(b, o.policy)
	return o.slots.append(b)
}

func (o *seed) read(f *Fields) {
	o.policy = bytes.Clone(f.Bytes())
	slots, err := parseSlots(f.Rest())
	if err != nil {
		f.Fail(err)
	}
	o.slots = slots
}

func (o *setPolicy) append(b []byte) []byte {
	if o.based {
		b = AppendText(b, o.base)
	}
	return append(b, o.policy...)
}

func (o *setPolicy) read(f *Fields) {
	if o.based {
		o.base = f.Text()
	}
	o.policy = bytes.Clone(f.Rest())
}

func (o *register) append(b []byte) []byte { return appendHolder(b, o.holder) }
func (o *register) read(f *Fields)         { o.holder = readHolder(f) }
func (o *lost) append(b []byte) []byte     { return appendHolder(b, o.holder) }
func (o *lost) read(f *Fields)             { o.holder = readHolder(f) }
func (o *forget) append(b []byte) []byte   { return appendHolder(b, o.holder) }
func (o *forget) read(f *Fields)           { o.holder = readHolder(f) }

func (o *isolated) append(b []byte) []byte {
	b = appendHolder(b, o.holder)
	b = appendUint(b, o.period)
	b = appendUint(b, o.other)
	b = appendBool(appendUint(b, o.epoch), o.incomplete)
	b = appendUint(b, uint64(len(o.counts)))
	for _, c := range o.counts {
		b = appendUint(AppendText(b, c.Address), c.Messages)
	}
	return b
}

func (o *isolated) read(f *Fields) {
	o.holder, o.period, o.other = readHolder(f), f.Uint(), f.Uint()
	o.epoch, o.incomplete = f.Uint(), f.Byte() != 0
	for n := f.Count(2); n > 0 && f.Err() == nil; n-- {
		o.counts = append(o.counts, rpc.AddressCount{Address: f.Text(), Messages: f.Uint()})
	}
}

func (o *create) append(b []byte) []byte {
	b = appendIdentity(b, o.identity)
	b = AppendText(b, o.address)
	b = appendTerminus(b, o.terminus)
	b = appendLimits(b, o.operator)
	b = appendLimits(b, o.client)
	b = appendLimits(b, o.limits)
	b = AppendText(b, o.by)
	b = appendUint(b, o.replaces)
	if o.kind() != kindCreate {
		b = appendLater(b, o.operator, o.client, o.limits)
	}
	if o.selector != "" {
		b = AppendText(b, o.selector)
	}
	return b
}

func (o *create) read(f *Fields) {
	kept := o.identity.Queue
	o.identity, o.address, o.terminus = readIdentity(f), f.Text(), readTerminus(f)
	o.identity.Queue = kept
	o.operator, o.client, o.limits = readLimits(f), readLimits(f), readLimits(f)
	o.by, o.replaces = f.Text(), f.Uint()
	if f.Len() > 0 {
		readLater(f, &o.operator, &o.client, &o.limits)
	}
	if f.Len() > 0 {
		o.selector = f.Text()
	}
}

func (o *capture) append(b []byte) []byte { return appendUint(appendUint(b, o.id), o.limitsKept) }
func (o *capture) read(f *Fields)         { o.id, o.limitsKept = f.Uint(), f.Uint() }

func (o *activate) append(b []byte) []byte { return appendUint(b, o.id) }
func (o *activate) read(f *Fields)         { o.id = f.Uint() }

func (o *attach) append(b []byte) []byte {
	b = appendHolder(appendUint(b, o.id), o.holder)
	if o.keeps {
		return b
	}
	return appendTerminus(b, o.terminus)
}

func (o *attach) read(f *Fields) {
	if o.id, o.holder = f.Uint(), readHolder(f); !o.keeps {
		o.terminus = readTerminus(f)
	}
}

func (o *leave) append(b []byte) []byte {
	return append(appendUint(appendUint(b, o.id), o.gen), byte(o.event))
}
func (o *leave) read(f *Fields) { o.id, o.gen, o.event = f.Uint(), f.Uint(), detachEvent(f.Byte()) }

func (o *setLimits) append(b []byte) []byte {
	b = appendLimits(appendUint(b, o.id), o.operator)
	b = appendLimits(appendLimits(b, o.client), o.limits)
	if o.kind() == kindLimitsMore {
		b = appendLater(b, o.operator, o.client, o.limits)
	}
	return b
}

func (o *setLimits) read(f *Fields) {
	o.id, o.operator, o.client, o.limits = f.Uint(), readLimits(f), readLimits(f), readLimits(f)
	if f.Len() > 0 {
		readLater(f, &o.operator, &o.client, &o.limits)
	}
}

func (o *adapt) append(b []byte) []byte {
	return appendLater(appendLimits(appendUint(b, o.id), o.limits), o.limits)
}

func (o *adapt) read(f *Fields) {
	o.id, o.limits = f.Uint(), readLimits(f)
	readLater(f, &o.limits)
}

func (o *limitsKept) append(b []byte) []byte { return appendUint(appendUint(b, o.id), o.version) }
func (o *limitsKept) read(f *Fields)         { o.id, o.version = f.Uint(), f.Uint() }

func (o *expire) append(b []byte) []byte { return appendUint(b, o.id) }
func (o *expire) read(f *Fields)         { o.id = f.Uint() }

func (o *remove) append(b []byte) []byte {
	return AppendText(appendUint(appendUint(b, o.id), o.gen), o.reason)
}

func (o *remove) read(f *Fields) { o.id, o.gen, o.reason = f.Uint(), f.Uint(), f.Text() }

func (o *uncapture) append(b []byte) []byte { return appendUint(b, o.id) }
func (o *uncapture) read(f *Fields)         { o.id = f.Uint() }
func (o *deleteSub) append(b []byte) []byte { return appendUint(b, o.id) }
func (o *deleteSub) read(f *Fields)         { o.id = f.Uint() }

func (*markRetiring) kind() opKind             { return kindRetiring }
func (o *markRetiring) append(b []byte) []byte { return appendUint(b, o.id) }
func (o *markRetiring) read(f *Fields)         { o.id = f.Uint() }

func (o *heard) append(b []byte) []byte {
	return appendUint(appendUint(appendUint(b, o.id), o.missed.AtMost), o.missed.Unknown)
}
func (o *heard) read(f *Fields) {
	o.id, o.missed = f.Uint(), rpc.PartitionLoss{AtMost: f.Uint(), Unknown: f.Uint()}
}
