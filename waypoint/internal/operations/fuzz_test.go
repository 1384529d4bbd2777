package operations

import (
	"encoding/json"
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/test/harness/testenv"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// isRefused reports whether an input was refused, and fails the test unless the error blames the input.
func isRefused(t *testing.T, err error) bool {
	t.Helper()
	if err != nil && !errors.Is(err, admin.ErrInvalid) {
		t.Errorf("got %v, want a refusal of the input", err)
	}
	return err != nil
}

// FuzzSearch covers the selector and the message-id of find, peek and redeliver.
func FuzzSearch(f *testing.F) {
	f.Add("", `"x' OR 'a' = 'a"`)
	f.Add("color = 'red' OR color IS NULL", "0xab")
	f.Fuzz(func(t *testing.T, given, id string) {
		testenv.LimitCost(t, len(given)+len(id))
		expression, err := searchSelector(given, id)
		if isRefused(t, err) {
			return
		}
		// The leader must get the request and understand it, or the caller would retry until its timeout.
		_, parseErr := selector.Parse(expression)
		_, encodeErr := proto.Marshal(&pb.FindRequest{Selector: expression})
		if err := errors.Join(parseErr, encodeErr); err != nil {
			t.Errorf("%q: %v", expression, err)
		}
	})
}

// FuzzDropFilter covers the filter of drops, peek, export and redeliver.
func FuzzDropFilter(f *testing.F) {
	f.Add("2030-01-31T08:00:00Z", "", "max-age, expired")
	f.Add("-2h", "1d", "")
	f.Fuzz(func(t *testing.T, since, until, cause string) {
		testenv.LimitCost(t, len(since)+len(until)+len(cause))
		filter, err := dropFilter(admin.DropFilter{Since: since, Until: until, Cause: cause})
		if isRefused(t, err) {
			return
		}
		if len(filter.Causes) >= model.NumCauses {
			t.Errorf("the filter has %d causes", len(filter.Causes))
		}
		// The next page of a redelivery repeats the times as the response has given them.
		_, err = dropFilter(admin.DropFilter{Since: formatDropTime(filter.Since), Until: formatDropTime(filter.Until)})
		if err != nil {
			t.Errorf("the next page is refused: %v", err)
		}
	})
}

func FuzzEdit(f *testing.F) {
	f.Add(`{"addAddresses":["c.#, /d"],"removeAddresses":["a"],"selector":"n > 1"}`)
	f.Add(`{"address":"topic://a,b","shared":true}`)
	f.Fuzz(func(t *testing.T, body string) {
		testenv.LimitCost(t, len(body))
		var req admin.EditSubscriptionRequest
		if json.Unmarshal([]byte(body), &req) != nil {
			return
		}
		e, err := newEdit(&pb.SubscriptionInfo{Name: "s", Owner: "me", Address: "a,b"}, &req)
		if isRefused(t, err) || e.check(new(model.Policy), model.Limits{}) != nil {
			return
		}
		_, parseErr := selector.Parse(e.to.Selector)
		if err := errors.Join(parseErr, model.CheckList(e.to.Address)); err != nil || e.to.Address == "" {
			t.Errorf("the edit to %q and %q is accepted: %v", e.to.Address, e.to.Selector, err)
		}
	})
}
