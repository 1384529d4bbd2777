package meta

import (
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/waypoint/model"
	"github.com/posthouse/posthouse/waypoint/rpc"
)

// refusal makes an error that travels to whoever asked, with a condition of the specification.
func refusal(condition amqp.Symbol, format string, args ...any) *rpc.Error {
	return rpc.Errorf(string(condition), format, args...)
}

// errOverCap refuses limits that the policy does not allow, naming each and its cap.
func errOverCap(list []model.Adjustment) *rpc.Error {
	texts, info := make([]string, len(list)), map[string]string{}
	for i, a := range list {
		texts[i] = a.String()
		info[a.Limit] = a.Granted
	}
	e := refusal(amqp.ErrCondInvalidField, "%s", strings.Join(texts, "; "))
	e.Info = info
	return e
}

// errNotOwner refuses another user.
func errNotOwner(s *Subscription) *rpc.Error {
	return refusal(amqp.ErrCondUnauthorizedAccess, "the subscription %q belongs to another user", s.Name())
}

func errNotFound(what string) *rpc.Error {
	return refusal(amqp.ErrCondNotFound, "there is no subscription %s", what)
}

var errDeposed = &rpc.UnavailableError{Text: "meta has got another leader"}
