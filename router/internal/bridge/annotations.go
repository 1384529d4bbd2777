package bridge

import (
	"bytes"
	"encoding/json"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
)

// appendPortable prepares a message for an external broker: it appends to changes the edits that convert Posthouse's own message
// annotations to strings and integers. The conversion is needed because ActiveMQ 5 turns annotations into JMS properties. If an
// annotation is a timestamp or a map, ActiveMQ loses all of the message's headers, or rejects the message.
func appendPortable(changes []amqp.Change, s *amqp.Sections) []amqp.Change {
	annotations := s.Map(amqp.SectionMessageAnnotations)
	for annotations.Next() {
		key, _ := annotations.Key().Text()
		if !bytes.HasPrefix(key, []byte(amqp.ReservedPrefix)) {
			continue // the publisher's annotations stay as they are
		}
		switch value, _ := annotations.Value().Value(); value := value.(type) {
		case string, uint64:
		case time.Time:
			changes = append(changes, amqp.Set(amqp.Symbol(key), value.UnixMilli()))
		default:
			encoded, _ := json.Marshal(jsonValue(value)) // jsonValue returns only encodable values
			changes = append(changes, amqp.Set(amqp.Symbol(key), string(encoded)))
		}
	}
	return changes
}

// appendAppID keeps the group-id of a message from RabbitMQ from being treated as a message group. RabbitMQ has no message
// groups, and puts the publishing application's name (app_id in AMQP 0-9-1) in group-id. All messages of an application would
// thus form one group, and go to one consumer at a time. To prevent that, appendAppID appends an edit that copies the group-id
// into the annotation amqp.AnnotationAppID, which marks the value as an application's name.
func appendAppID(changes []amqp.Change, s *amqp.Sections) []amqp.Change {
	raw, _ := s.Property(amqp.PropertyGroupID)
	id, _ := raw.Text()
	if len(id) == 0 {
		return changes
	}
	return append(changes, amqp.Set(amqp.AnnotationAppID, string(id)))
}

func jsonValue(value any) any {
	switch value := value.(type) {
	case nil, bool, int32, int64, uint32, uint64:
		return value
	case time.Time:
		return value.UnixMilli()
	case []any:
		list := make([]any, len(value))
		for i, item := range value {
			list[i] = jsonValue(item)
		}
		return list
	case amqp.Map:
		object := map[string]any{}
		for _, entry := range value {
			object[fmt.Sprint(entry.Key)] = jsonValue(entry.Value)
		}
		return object
	}
	return fmt.Sprint(value)
}
