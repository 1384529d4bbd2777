package meta

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// errOverCap refuses limits that the policy does not allow, and names each limit and its cap.
func errOverCap(list []model.Adjustment) *rpc.Error {
	texts, info := make([]string, len(list)), map[string]string{}
	for i, a := range list {
		texts[i] = a.String()
		info[a.Limit] = a.Granted
	}
	e := rpc.Errorf(amqp.ErrCondInvalidField, "%s", strings.Join(texts, "; "))
	e.Info = info
	return e
}

// errLowers refuses a link that has set RefuseLowerLimits, but whose request would lower the limits of s. lowered describes the
// change.
func errLowers(s *Subscription, lowered string) *rpc.Error {
	e := rpc.Errorf(amqp.ErrCondPreconditionFailed, "the link would lower the limits of subscription %q: %s; "+
		"leave those limits out, or change them with posthouse subscription set", s.Name(), lowered)
	e.Info = map[string]string{rpc.InfoLowers: lowered}
	return e
}

// errNotOwner refuses access to another user's subscription.
func errNotOwner(s *Subscription) *rpc.Error {
	return rpc.Errorf(amqp.ErrCondUnauthorizedAccess, "the subscription with ID %d belongs to another user", s.ID)
}

func errNotFound(what string) *rpc.Error {
	return rpc.Errorf(amqp.ErrCondNotFound, "there is no subscription %s", what)
}

var errDeposed = &rpc.UnavailableError{Text: "meta's leader has changed"}
