package forward

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/auth"
)

func TestG13ForgedUserIDIsNotSentImmediately(t *testing.T) {
	p := &Publisher{access: publisherAccess{permissions: &auth.Permissions{User: "bob"}}}
	for user, want := range map[string]bool{"bob": true, "alice": false} {
		m := amqp.Message{Properties: &amqp.Properties{UserID: []byte(user)}, Data: [][]byte{[]byte("body")}}
		if got := p.isPlain(new(amqp.Sections), m.Append(nil)); got != want {
			t.Errorf("isPlain with user-id %q = %v, want %v", user, got, want)
		}
	}
}
