package amqp

// FilterSet is the filter field of a source (3.5.8), in encoded order. Null filters match everything and are dropped
// when decoding.
type FilterSet []Filter

// Filter is a named filter. The descriptor determines the filter's meaning, and clients choose the name freely.
//
// A filter value without a descriptor violates 3.5.8. Such a value is decoded with a nil Descriptor, so that the application can
// refuse the link without closing the connection.
type Filter struct {
	Name Symbol
	Described
}

// Find returns the first filter with the numeric descriptor code or the symbolic descriptor name.
func (s FilterSet) Find(code uint64, name Symbol) (Filter, bool) {
	for i := range s {
		if s[i].Is(code, name) {
			return s[i], true
		}
	}
	return Filter{}, false
}

// Descriptors of the filters that Apache has registered. 0x468c is Apache's domain id.
const (
	FilterSelectorCode uint64 = 0x0000468c00000004
	FilterSelectorName Symbol = "apache.org:selector-filter:string"
	FilterNoLocalCode  uint64 = 0x0000468c00000003
	FilterNoLocalName  Symbol = "apache.org:no-local-filter:list"
)

func (w *writer) filters(s FilterSet) {
	if len(s) == 0 {
		w.null()
		return
	}
	w.field()
	b, at := beginCompound(w.b, fcMap8)
	for i := range s {
		b = AppendValue(AppendSymbol(b, s[i].Name), s[i].Described)
	}
	w.b = endCompound(b, at, 2*len(s), fcMap32)
}

func (f *fields) filters(field string) FilterSet {
	if !f.has(field) {
		return nil
	}
	entries := f.mapOf()
	n := entries.remaining / 2
	seen := make(map[Symbol]struct{}, initialCap(n))
	var set FilterSet
	for range n {
		name := entries.key()
		v := entries.value(1)
		if entries.err != nil {
			break
		}
		if _, duplicate := seen[name]; duplicate {
			entries.fail(ErrCondDecodeError, "duplicate map key")
			break
		}
		seen[name] = struct{}{}
		switch v := v.(type) {
		case nil:
		case Described:
			set = append(set, Filter{Name: name, Described: v})
		default:
			set = append(set, Filter{Name: name, Value: v})
		}
	}
	entries.remaining = 0
	entries.done(&f.reader)
	return set
}
