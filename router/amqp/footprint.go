package amqp

import "time"

// A decoded value can be many times larger than its encoding: an empty list takes one byte on the wire and about 40 in memory.
// Code that retains values from a peer should therefore account for the footprint, which is an estimate of the memory that a
// value's variable-size fields use. The estimate is accurate to within about a third.

// Footprint estimates the bytes of memory used by o's variable-size fields, which can far exceed the encoded size.
func (o *Open) Footprint() int64 {
	return int64(len(o.ContainerID)+len(o.Hostname)) + symbolsFootprint(o.OutgoingLocales) + symbolsFootprint(o.IncomingLocales) +
		symbolsFootprint(o.OfferedCapabilities) + symbolsFootprint(o.DesiredCapabilities) + fieldsFootprint(o.Properties)
}

// Footprint estimates the bytes of memory used by x's variable-size fields, which can far exceed the encoded size.
func (x *Begin) Footprint() int64 {
	return symbolsFootprint(x.OfferedCapabilities) + symbolsFootprint(x.DesiredCapabilities) + fieldsFootprint(x.Properties)
}

// Footprint estimates the bytes of memory used by a's variable-size fields, which can far exceed the encoded size.
func (a *Attach) Footprint() int64 {
	n := int64(len(a.Name)) + fieldsFootprint(a.Properties)
	n += symbolsFootprint(a.OfferedCapabilities) + symbolsFootprint(a.DesiredCapabilities)
	if s := a.Source; s != nil {
		n += int64(len(s.Address)+len(s.DistributionMode)+len(s.ExpiryPolicy)) + fieldsFootprint(s.DynamicNodeProperties)
		n += StateFootprint(s.DefaultOutcome) + symbolsFootprint(s.Outcomes) + symbolsFootprint(s.Capabilities)
		n += int64(cap(s.Filter)) * filterSize
		for i := range s.Filter {
			n += int64(len(s.Filter[i].Name)) + footprint(s.Filter[i].Descriptor) + footprint(s.Filter[i].Value)
		}
	}
	if t := a.Target; t != nil {
		n += int64(len(t.Address)+len(t.ExpiryPolicy)) + fieldsFootprint(t.DynamicNodeProperties) + symbolsFootprint(t.Capabilities)
	}
	if a.Coordinator != nil {
		n += symbolsFootprint(a.Coordinator.Capabilities)
	}
	for _, d := range []*Described{a.OtherSource, a.OtherTarget} {
		if d != nil {
			n += describedSize + footprint(d.Descriptor) + footprint(d.Value)
		}
	}
	n += int64(cap(a.Unsettled)) * unsettledSize
	for i := range a.Unsettled {
		n += int64(cap(a.Unsettled[i].Tag)) + StateFootprint(a.Unsettled[i].State)
	}
	return n
}

// StateFootprint estimates the bytes of memory used by a delivery state.
func StateFootprint(s DeliveryState) int64 {
	switch s := s.(type) {
	case Received:
		return 16
	case Rejected:
		if e := s.Error; e != nil {
			return 48 + int64(len(e.Condition)+len(e.Description)) + fieldsFootprint(e.Info)
		}
	case Modified:
		return 16 + fieldsFootprint(s.MessageAnnotations)
	case Declared:
		return 24 + int64(cap(s.TxnID))
	case TransactionalState:
		return 40 + int64(cap(s.TxnID)) + StateFootprint(s.Outcome)
	case Described:
		return footprint(s)
	}
	return 0
}

// Sizes in bytes on 64-bit platforms.
const (
	anySize       = 16
	sliceSize     = 24
	describedSize = 2 * anySize
	filterSize    = 16 + describedSize
	unsettledSize = sliceSize + anySize
	entrySize     = 2 * anySize
	mapSize       = 48
	mapEntrySize  = 2 * (entrySize + 1) // a Go map is about half full
)

// footprint estimates the memory that v points to.
func footprint(v any) int64 {
	switch v := v.(type) {
	case string:
		return textFootprint(len(v))
	case Symbol:
		return textFootprint(len(v))
	case []byte:
		return sliceSize + int64(cap(v))
	case []any:
		return sliceSize + anysFootprint(v)
	case Array:
		return 3*sliceSize + anysFootprint(v.Items) + anysFootprint(v.Descriptors) + int64(cap(v.Constructor))
	case Map:
		n := sliceSize + int64(cap(v))*entrySize
		for i := range v {
			n += footprint(v[i].Key) + footprint(v[i].Value)
		}
		return n
	case Described:
		return describedSize + footprint(v.Descriptor) + footprint(v.Value)
	case time.Time:
		return 24
	case Decimal128, UUID:
		return 16
	case nil, bool, uint8, int8:
		return 0
	}
	return 8
}

func textFootprint(n int) int64 {
	if n == 0 {
		return 0
	}
	return anySize + int64(n)
}

func anysFootprint(items []any) int64 {
	n := int64(cap(items)) * anySize
	for _, v := range items {
		n += footprint(v)
	}
	return n
}

func symbolsFootprint(symbols []Symbol) int64 {
	n := int64(cap(symbols)) * anySize
	for _, s := range symbols {
		n += int64(len(s))
	}
	return n
}

func fieldsFootprint(m map[Symbol]any) int64 {
	if m == nil {
		return 0
	}
	n := int64(mapSize)
	for k, v := range m {
		n += mapEntrySize + int64(len(k)) + footprint(v)
	}
	return n
}
