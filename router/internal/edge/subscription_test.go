package edge

import (
	"testing"

	"github.com/posthouse/posthouse/router/endpoint"
)

// A large message that is aborted before any of it reaches the client uses none of the client's credit.
func TestAbortedMessageUsesNoCredit(t *testing.T) {
	x := &subscription{allowed: 1}
	x.deliver(&endpoint.Delivery{Message: endpoint.NewMessage(nil, nil), Stream: &endpoint.Stream{}})
	if x.delivered != 0 {
		t.Error("the aborted message counts as delivered")
	}
}
