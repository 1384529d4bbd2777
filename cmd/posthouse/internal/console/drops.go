package console

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// dropFilter reads the filter that selects dropped messages by time and cause. get returns either a URL parameter or a form
// field.
func dropFilter(get func(name string) string) admin.DropFilter {
	return admin.DropFilter{Since: strings.TrimSpace(get("since")), Until: strings.TrimSpace(get("until")), Cause: get("cause")}
}

// lossesPage is the data of drops.html. A failure sets Error instead of showing the error page, so that the user can correct the
// filter.
type lossesPage struct {
	admin.Losses
	Error error
}

func loadLosses(r *request) (any, error) {
	r.Title = "Dropped messages"
	losses, err := r.api.Losses(r.ctx, admin.LossesRequest{DropFilter: dropFilter(r.Query), Owner: r.Query("owner"), Limit: pageSize})
	return lossesPage{losses, err}, nil
}

// tryRedeliver redelivers the messages that the form selects, or only counts the messages if dryRun is set. The field "seq"
// selects a single message.
func tryRedeliver(r *request, s *admin.Subscription, dryRun bool) (done admin.Redelivery, err error) {
	req := admin.RedeliverRequest{SubscriptionRef: refOf(s), DropFilter: dropFilter(r.Form), Selector: r.Form("selector"), DryRun: dryRun}
	if r.Form("seq") != "" {
		req.From, err = r.seq("seq")
		req.Through = req.From
	} else if r.Form("confirm") == "yes" {
		req.Through, err = r.seq("through")
	}
	if err != nil {
		return done, err
	}
	ctx, cancel := context.WithTimeout(r.ctx, requeueTime)
	defer cancel()
	done, err = r.api.RedeliverAll(ctx, req, nil)
	if err != nil && ctx.Err() != nil {
		err = errors.New("this takes too long for the console; use `posthouse subscription redeliver`")
	}
	return done, err
}

func previewRedeliver(r *request, s *admin.Subscription) (*confirmation, error) {
	found, err := tryRedeliver(r, s, true)
	leftOut := loss.OfRedelivery(found)
	if err == nil && found.Redelivered == 0 {
		cause := cmp.Or(selector.Warning(r.Form("selector")), "no recoverable drop matches")
		err = admin.Errorf(admin.ErrNotFound, "there is nothing to redeliver: %s", cause)
		if leftOut != nil {
			err = admin.Errorf(admin.ErrConflict, "nothing can be redelivered now: %v", leftOut)
		}
	}
	count := human.Plural(found.Redelivered, "message")
	effects := []string{"Appends copies of " + count + " to this backlog, and to no other. No waiting message is evicted."}
	if leftOut != nil {
		effects = append(effects, leftOut.Error()+".")
	}
	return &confirmation{
		Question: "Redeliver dropped messages to " + s.Name + "?", Button: "Redeliver " + count, Effects: effects,
		Fields: url.Values{"through": {fmt.Sprint(found.Through)}},
	}, err
}

func redeliver(r *request, s *admin.Subscription) (string, error) {
	done, err := tryRedeliver(r, s, false)
	count := human.Plural(done.Redelivered, "message")
	if err = cmp.Or(err, loss.OfRedelivery(done)); err != nil {
		return "", admin.Errorf(admin.ErrConflict, "redelivered %s; %v", count, err)
	}
	return "Redelivered " + count + ".", nil
}
