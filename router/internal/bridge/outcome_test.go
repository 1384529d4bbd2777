package bridge

import (
	"testing"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/internal/wire"
)

func TestOnlyAnApplicationsRejectionReachesTheBroker(t *testing.T) {
	for reason, want := range map[any]bool{nil: true, "bad order": true, "size": false, "memory": false, reasonLoop: false} {
		info := map[amqp.Symbol]any{wire.InfoBySubscriber: true, "reason": reason}
		d := decideIn(amqp.Rejected{Error: &amqp.Error{Condition: amqp.ErrCondResourceLimitExceeded, Info: info}})
		if _, rejected := d.outcome.(amqp.Rejected); rejected != want {
			t.Errorf("reason %v: got %+v, want a rejection: %v", reason, d, want)
		}
	}
}
