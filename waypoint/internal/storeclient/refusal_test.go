package storeclient

import (
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A refusal does not say whether the full backlog is a queue or a subscription, so the text must suit both.
func TestRefusalDoesNotCallAFullQueueASubscription(t *testing.T) {
	for _, r := range []*pb.Refusal{{}, {Used: 1, Limit: 10}, {Used: 10, Limit: 10}} {
		r.Reason, r.Subscription = uint32(model.ReasonLimit), "jobs"
		if text := refusalError(1, r).Description; !strings.HasPrefix(text, "the backlog of jobs ") {
			t.Errorf("%d of %d: %s", r.Used, r.Limit, text)
		}
	}
}
