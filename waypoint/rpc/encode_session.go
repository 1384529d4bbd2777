package rpc

func (*SessionReset) Kind() Kind { return KindReset }
func (*Ping) Kind() Kind         { return KindPing }
func (*Pong) Kind() Kind         { return KindPong }
func (*Hello) Kind() Kind        { return KindHello }
func (*Welcome) Kind() Kind      { return KindWelcome }
func (*NotLeader) Kind() Kind    { return KindNotLeader }
func (*RenewLease) Kind() Kind   { return KindRenew }
func (*LeaseUpdate) Kind() Kind  { return KindLease }
func (*Notice) Kind() Kind       { return KindNotice }
func (*request) Kind() Kind      { return KindRequest }
func (*response) Kind() Kind     { return KindResponse }

func (m *SessionReset) appendTo(b []byte) []byte { return appendString(b, m.Reason) }
func (m *SessionReset) decode(r *reader)         { m.Reason = r.string() }

func (m *Ping) appendTo(b []byte) []byte { return b }
func (m *Ping) decode(r *reader)         {}

func (m *Pong) appendTo(b []byte) []byte { return b }
func (m *Pong) decode(r *reader)         {}

func (m *Hello) appendTo(b []byte) []byte {
	b = appendString(b, m.Router)
	b = appendUint(b, m.Incarnation)
	b = appendUint(b, m.Stream)
	return appendUint(b, m.Term)
}

func (m *Hello) decode(r *reader) {
	m.Router = r.string()
	m.Incarnation = r.uint()
	m.Stream = r.uint()
	m.Term = r.uint()
}

func (m *Welcome) appendTo(b []byte) []byte {
	b = appendUint(b, m.Term)
	b = appendUint(b, m.Stream)
	b = appendUint(b, m.LastSeq)
	b = appendList(b, m.Refused, func(b []byte, v *RefusedPublish) []byte {
		return appendRefusal(appendUint(b, v.StreamSeq), &v.Refusal)
	})
	return m.Pressure.appendTo(b)
}

func (m *Welcome) decode(r *reader) {
	m.Term = r.uint()
	m.Stream = r.uint()
	m.LastSeq = r.uint()
	m.Refused = readList(r, 1+refusalMin, func(v *RefusedPublish) {
		v.StreamSeq = r.uint()
		decodeRefusal(r, &v.Refusal)
	})
	m.Pressure.decode(r)
}

func (m *NotLeader) appendTo(b []byte) []byte { return appendString(b, m.Leader) }
func (m *NotLeader) decode(r *reader)         { m.Leader = r.string() }

func (m *RenewLease) appendTo(b []byte) []byte {
	return appendUint(appendUint(b, m.Id), m.AckedEpoch)
}

func (m *RenewLease) decode(r *reader) {
	m.Id = r.uint()
	m.AckedEpoch = r.uint()
}

func (m *LeaseUpdate) appendTo(b []byte) []byte {
	b = appendUint(b, m.Id)
	b = appendUint(b, uint64(m.DurationMs))
	b = appendUint(b, m.Epoch)
	b = appendBool(b, m.Full)
	b = appendUint(b, m.Since)
	b = appendList(b, m.Add, appendStringItem)
	b = appendList(b, m.Remove, appendStringItem)
	b = appendBool(b, m.More)
	b = appendBytes(b, m.Policy)
	b = appendList(b, m.Slots, func(b []byte, v *uint32) []byte { return appendUint(b, uint64(*v)) })
	return appendList(b, m.Queues, appendStringItem)
}

func (m *LeaseUpdate) decode(r *reader) {
	m.Id = r.uint()
	m.DurationMs = r.uint32()
	m.Epoch = r.uint()
	m.Full = r.bool()
	m.Since = r.uint()
	m.Add = readList(r, 1, func(v *string) { *v = r.string() })
	m.Remove = readList(r, 1, func(v *string) { *v = r.string() })
	m.More = r.bool()
	m.Policy = r.bytes()
	m.Slots = readList(r, 1, func(v *uint32) { *v = r.uint32() })
	if len(r.b) > 0 { // it came later
		m.Queues = readList(r, 1, func(v *string) { *v = r.string() })
	}
}

func (m *Notice) appendTo(b []byte) []byte {
	return appendString(appendString(appendLink(b, m.Sub, m.Gen), m.Condition), m.Description)
}

func (m *Notice) decode(r *reader) {
	m.Sub, m.Gen = r.uint(), r.uint()
	m.Condition = r.string()
	m.Description = r.string()
}

func appendStringItem(b []byte, s *string) []byte { return appendString(b, *s) }

// request and response travel alone in a body, outside of sessions.
type request struct {
	Op   string
	Body []byte
}

func (m *request) appendTo(b []byte) []byte { return appendBytes(appendString(b, m.Op), m.Body) }

func (m *request) decode(r *reader) {
	m.Op = r.string()
	m.Body = r.bytes()
}

type response struct {
	Code responseCode
	Body []byte // of codeOK the answer, of codeNotLeader the leader, of codeRefused an Error as JSON, of codeUnavailable a text
}

type responseCode uint8

const (
	codeOK          responseCode = 1
	codeNotLeader   responseCode = 2
	codeRefused     responseCode = 3
	codeUnavailable responseCode = 4
)

func (m *response) appendTo(b []byte) []byte { return appendBytes(append(b, byte(m.Code)), m.Body) }

func (m *response) decode(r *reader) {
	m.Code = responseCode(r.byte())
	m.Body = r.bytes()
}
