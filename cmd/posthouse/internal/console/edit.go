package console

import (
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// editRequest reads the form that edits a subscription. An empty field changes nothing, so that submitting a stale page does not
// undo someone else's edit.
func editRequest(r *request, s *admin.Subscription) admin.EditSubscriptionRequest {
	req := admin.EditSubscriptionRequest{SubscriptionRef: refOf(s)}
	if address := strings.TrimSpace(r.Form("new-address")); address != "" {
		req.Address = &address
	}
	if selector := strings.TrimSpace(r.Form("new-selector")); selector != "" || r.Form("clear-selector") != "" {
		req.Selector = &selector
	}
	if r.Form("share") != "" {
		req.Shared = new(true)
	}
	return req
}

func previewEdit(r *request, s *admin.Subscription) (*confirmation, error) {
	req := editRequest(r, s)
	req.DryRun = true
	edit, err := r.api.EditSubscription(r.ctx, req)
	if err == nil && len(edit.Changes) == 0 {
		err = admin.Errorf(admin.ErrInvalid, "nothing to change: enter other addresses or another selector")
	}
	c := &confirmation{Question: "Edit " + s.Name + "?", Button: "Edit subscription", Effects: sentences(loss.OfEdit(edit))}
	if edit.Warning != "" {
		c.Effects = append(c.Effects, capitalize(edit.Warning)+".")
	}
	c.Destructive = len(c.Effects) > 0
	c.Effects = append(c.Effects, "Keeps the backlog and the consumers.")
	for _, field := range edit.Changes {
		c.Changes = append(c.Changes, change{field.Name, orUnset(field.From), orUnset(field.To)})
	}
	return c, err
}

func editSubscription(r *request, s *admin.Subscription) (string, error) {
	_, err := r.api.EditSubscription(r.ctx, editRequest(r, s))
	return "The subscription was edited.", err
}
