package codec

import "github.com/posthouse/posthouse/router/common/model"

// AppendStamp appends s as a length-prefixed byte string. A stamp accompanies each message that is forwarded between clusters, so
// that the receiving cluster can store the message once and in order.
func AppendStamp(b []byte, s *model.Stamp) []byte {
	var scratch [64]byte
	return AppendBytes(b, s.Append(scratch[:0]))
}

// Stamp reads the result of AppendStamp.
func (r *Reader) Stamp() model.Stamp {
	s, err := model.ParseStamp(r.Bytes())
	r.Require(err == nil)
	return s
}

// AppendOrigin appends o, which describes the source of a message that another cluster has forwarded.
func AppendOrigin(b []byte, o *model.Origin) []byte {
	b = append(AppendStamp(b, &o.Stamp), o.Source[:]...)
	if o.IsNotice() {
		b = append(b, o.Backlog[:]...)
	}
	return AppendStrings(AppendStrings(b, o.Patterns), o.ReverseBacklogs)
}

// Origin reads the result of AppendOrigin. The result does not alias the buffer.
func (r *Reader) Origin() model.Origin {
	o := model.Origin{Stamp: r.Stamp(), Source: r.Digest()}
	if o.IsNotice() {
		o.Backlog = r.Digest()
	}
	o.Patterns = r.Strings()
	o.ReverseBacklogs = r.Strings()
	return o
}

// AppendStrings appends the number of strings, followed by each string with a length prefix.
func AppendStrings(b []byte, list []string) []byte {
	b = AppendUints(b, uint64(len(list)))
	for _, s := range list {
		b = AppendBytes(b, s)
	}
	return b
}

// Strings reads the result of AppendStrings. The result does not alias the buffer.
func (r *Reader) Strings() (list []string) {
	for range r.Count(1) {
		list = append(list, string(r.Bytes()))
	}
	return list
}
