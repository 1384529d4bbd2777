package output

// Message content is untrusted input from publishers, so no message may cause a panic in decoding or an error in printing.

import (
	"cmp"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	goamqp "github.com/Azure/go-amqp"

	"github.com/posthouse/posthouse/router/amqp/transcript"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/client"
)

// DecodeMessage is like [client.Decode], but if go-amqp cannot represent the body, the body is replaced with a textual
// description, like the one that `subscription peek` prints.
func DecodeMessage(encoded []byte) (*goamqp.Message, error) {
	m, err := client.Decode(encoded)
	if hasBody := m.Data != nil || m.Value != nil || m.Sequence != nil; err != nil && !hasBody {
		const maxDescribed = 64 << 10
		m.Value = transcript.Message(encoded[:min(len(encoded), maxDescribed)], maxDescribed).String()
	}
	return m, err
}

// AnnotationOriginalAddress is the address that an imported message was first published to. It lacks amqp.ReservedPrefix,
// because the node would remove it. So any publisher can set it.
const AnnotationOriginalAddress = "x-opt-original-address"

// MessageView is the printed form of a message, and the format of each line of sub --output json and of an export.
type MessageView struct {
	// Address is the address that the message was published to. It is set for a pattern or an exchange and, in JSON, for a
	// dead letter or an imported message.
	Address string `json:"address,omitempty"`
	// For a message forwarded from another cluster (a site), Site is the user that the site logged in as.
	Site          string         `json:"site,omitempty"`
	Sequence      uint64         `json:"sequence,omitempty"` // set only for a stored message, as is Time
	Time          time.Time      `json:"time,omitzero"`
	Expires       time.Time      `json:"expires,omitzero"` // when the TTL ends
	Body          string         `json:"body"`
	BodyEncoding  string         `json:"bodyEncoding,omitempty"` // "base64" if the body is not UTF-8
	Subject       string         `json:"subject,omitempty"`
	MessageID     any            `json:"messageId,omitempty"`
	Properties    map[string]any `json:"properties,omitempty"`
	DeliveryCount uint32         `json:"deliveryCount,omitempty"`
	Redelivered   bool           `json:"redelivered,omitempty"`
	Gap           *client.Gap    `json:"gap,omitempty"`
	Encoded       []byte         `json:"encoded,omitempty"` // the whole AMQP message
	admin.DropInfo

	deadLetterOf string // the original address of a dead letter
	importedFrom string // the value of AnnotationOriginalAddress
}

// NewMessageView returns the view of m. The view's Properties is m.ApplicationProperties itself, not a copy.
func NewMessageView(m *goamqp.Message) MessageView {
	view := MessageView{Body: BodyText(m), Properties: m.ApplicationProperties, Gap: client.GapOf(m)}
	if m.Properties != nil {
		view.MessageID = m.Properties.MessageID
		if m.Properties.Subject != nil {
			view.Subject = *m.Properties.Subject
		}
	}
	view.Address, _ = m.Annotations["x-opt-posthouse-address"].(string)
	view.Site, _ = m.Annotations["x-opt-posthouse-site"].(string)
	view.Sequence, _ = m.Annotations["x-opt-posthouse-sequence"].(uint64)
	if stored, ok := m.Annotations["x-opt-posthouse-time"].(time.Time); ok {
		view.Time = stored.UTC()
	}
	view.CopyOf, _ = m.Annotations["x-opt-posthouse-copy-of"].(uint64)
	origin, _ := m.Annotations["x-opt-posthouse-dead-letter"].(map[string]any)
	view.deadLetterOf, _ = origin["address"].(string)
	view.importedFrom, _ = m.Annotations[AnnotationOriginalAddress].(string)
	if m.Header != nil {
		view.DeliveryCount = m.Header.DeliveryCount
		view.Redelivered = !m.Header.FirstAcquirer
	}
	return view
}

// ExpiryOf returns when the TTL of m ends if it counts from start, or the zero time if m has no TTL.
func ExpiryOf(m *goamqp.Message, start time.Time) time.Time {
	if m.Header == nil || m.Header.TTL == 0 {
		return time.Time{}
	}
	return start.Add(m.Header.TTL).Truncate(time.Millisecond).UTC()
}

// ForJSON converts the values that JSON cannot represent. It modifies Properties in place.
func (view MessageView) ForJSON() MessageView {
	view.Address = cmp.Or(view.Address, view.deadLetterOf, view.importedFrom)
	if !utf8.ValidString(view.Body) { // JSON would replace the invalid bytes
		view.Body = base64.StdEncoding.EncodeToString([]byte(view.Body))
		view.BodyEncoding = "base64"
	}
	if id, isBinary := view.MessageID.([]byte); isBinary {
		// Use the form that peek prints and --message-id accepts. JSON would use base64.
		view.MessageID = "0x" + hex.EncodeToString(id)
	}
	view.MessageID = jsonValue(view.MessageID)
	for key, value := range view.Properties {
		view.Properties[key] = jsonValue(value)
	}
	return view
}

// jsonValue returns v in the form of normalizeForJSON, or as text if JSON cannot represent the value: NaN, a year above 9999, or a
// map whose keys are neither strings nor numbers.
func jsonValue(v any) any {
	v = normalizeForJSON(v)
	if _, err := json.Marshal(v); err != nil {
		return fmt.Sprint(v)
	}
	return v
}

// normalizeForJSON returns a copy of a decoded AMQP value that JSON shows in a readable form: UUIDs become text, and empty lists
// are not nil. The same applies to the items of lists and the values of maps.
func normalizeForJSON(v any) any {
	switch v := v.(type) {
	case goamqp.UUID:
		return v.String() // JSON would show an array of 16 numbers, which no command accepts as a message ID.
	case time.Time:
		return v.UTC() // An import compares the text, perhaps in another time zone.
	case []goamqp.UUID:
		return normalizeList(v)
	case []any:
		return normalizeList(v)
	case map[string]any:
		return normalizeMap(v)
	case map[any]any:
		return normalizeMap(v)
	}
	return v
}

// normalizeMap applies normalizeForJSON to each value.
func normalizeMap[K comparable](values map[K]any) map[K]any {
	object := make(map[K]any, len(values))
	for key, value := range values {
		object[key] = normalizeForJSON(value)
	}
	return object
}

// normalizeList applies normalizeForJSON to each item. The result is never nil, because go-amqp decodes an empty list as nil, which
// JSON would show as null.
func normalizeList[T any](items []T) []any {
	list := make([]any, len(items))
	for i, item := range items {
		list[i] = normalizeForJSON(item)
	}
	return list
}

// BodyText returns a message's body for printing: the bytes of data sections and of binary or string values, and JSON
// for maps, lists and sequences.
func BodyText(m *goamqp.Message) string {
	value := m.Value
	if m.Sequence != nil {
		value = slices.Concat(m.Sequence...)
	}
	value = normalizeForJSON(value)
	switch v := value.(type) {
	case nil:
		return string(slices.Concat(m.Data...))
	case []byte:
		return string(v)
	case []any, map[string]any, map[any]any:
		var text strings.Builder
		if JSONLine(&text, v) == nil {
			return strings.TrimSuffix(text.String(), "\n")
		}
	}
	return fmt.Sprint(value)
}
