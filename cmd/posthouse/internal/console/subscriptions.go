package console

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// pageSize is the number of rows on a page of a list.
const pageSize = 50

// subscriptionList is the data of subscriptions.html and queues.html.
type subscriptionList struct {
	admin.SearchResult
	Pager pager
	Stale bool // the rows come from a snapshot that is more than 5 seconds old
}

func loadSubscriptions(r *request) (any, error) { return searchSubscriptions(r, r.Query("type")) }

func loadQueues(r *request) (any, error) { return searchSubscriptions(r, "queue") }

// searchSubscriptions returns one page of the subscriptions and queues that match the URL's search. listedType restricts the list
// to one type, such as "queue" (admin.SearchRequest.Type).
func searchSubscriptions(r *request, listedType string) (subscriptionList, error) {
	offset, err := parseNumber("offset", r.Query("offset"))
	if err := cmp.Or(err, r.checkQuorum()); err != nil {
		return subscriptionList{}, err
	}
	result, err := r.api.Search(r.ctx, admin.SearchRequest{
		Text: r.Query("q"), Type: listedType, Sort: r.Query("sort"), Reverse: r.Query("reverse") != "",
		Offset: offset, Limit: pageSize,
	})
	list := subscriptionList{
		SearchResult: result, Pager: r.pager(offset, len(result.Rows), result.Matches), Stale: time.Since(result.Time) > 5*time.Second,
	}
	return list, err
}

// sortLink is the heading of a column that sorts the list.
type sortLink struct {
	Text, URL string
	Order     string // the value of aria-sort; empty unless the list is sorted by this column
}

// SortBy returns a column heading that sorts the list by key. If the list is already sorted by key, the heading reverses the
// order.
func (r *request) SortBy(key, text string) sortLink {
	current, reversed := cmp.Or(r.Query("sort"), "risk") == key, r.Query("reverse") != ""
	l := sortLink{Text: text, URL: r.With("sort", key, "reverse", "", "offset", "")}
	if current && !reversed {
		l.URL = r.With("sort", key, "reverse", "true", "offset", "")
	}
	if ascending := key == "name" || key == "address" || key == "risk"; current && ascending != reversed {
		l.Order = "ascending"
	} else if current {
		l.Order = "descending"
	}
	return l
}

// ref returns the subscription that the URL names.
func (r *request) ref() (admin.SubscriptionRef, error) {
	id, err := parseNumber("id", cmp.Or(r.Form("id"), r.Query("id")))
	if r.Query("name") == "" {
		err = admin.Errorf(admin.ErrInvalid, "the address of this page needs the parameter name")
	}
	return admin.SubscriptionRef{Name: r.Query("name"), Owner: r.Query("owner"), ID: id}, cmp.Or(err, r.checkQuorum())
}

// subscription returns the state of the subscription that the URL names.
func (r *request) subscription() (admin.Subscription, error) {
	ref, err := r.ref()
	if err != nil {
		return admin.Subscription{}, err
	}
	return r.api.Subscription(r.ctx, ref)
}

// refOf returns a reference with the ID of s, which cannot match a later subscription with the same name.
func refOf(s *admin.Subscription) admin.SubscriptionRef {
	return admin.SubscriptionRef{Name: s.Name, ID: s.ID}
}

// subscriptionPage is the data of subscription.html.
type subscriptionPage struct {
	*admin.Subscription
	Summary      admin.SubscriptionSummary
	Chart        *chart
	ChartError   error
	Links        admin.Links
	LinksError   error
	Drops        []dropCause
	DropLog      admin.Drops
	DropLogError error
	LimitForm    limitForm
	Findings     []finding
	MayPeek      bool
	MayChange    bool
	Resumable    bool // the subscription is paused or suspended
}

type dropCause struct {
	Cause    string
	Messages uint64
}

// limitForm is the data of the template "limits".
type limitForm struct {
	Shown, Folded []limitRow
}

type limitRow struct {
	Name, Usage string
	Value       string   // the limit in force; empty for a new subscription
	Editable    bool     // the user may enter a value
	Input       string   // what the user has entered
	Choices     []string // the allowed values; nil if the value is free text
}

// limitForm lists the limits of s, which is nil for a new subscription. The main limits (human.MainLimits) and the limits that
// differ from the built-in default go to Shown. The rest go to Folded, which the page collapses.
func (r *request) limitForm(s *admin.Subscription) (form limitForm) {
	exists := s != nil
	var limits model.Limits
	if exists {
		limits = s.Limits
	}
	for _, limit := range human.Limits(limits) {
		row := limitRow{Name: limit.Name, Usage: limit.Usage, Editable: r.mayChange(s), Input: r.Form(limit.Name)}
		if exists {
			row.Value = limit.Value
		}
		if limit.Name == "overflow" {
			row.Choices = model.OverflowNames()
			if exists {
				row.Choices = append(row.Choices, "none")
			}
		}
		// Also show a limit that the user has filled in, so that the input is visible when the form is shown again after an
		// error.
		if limit.IsMain || (exists && limit.IsSet) || row.Input != "" {
			form.Shown = append(form.Shown, row)
		} else {
			form.Folded = append(form.Folded, row)
		}
	}
	return form
}

// maxListed bounds the consumers, and the groups of drops, on a subscription's page.
const maxListed = 20

func loadSubscription(r *request) (any, error) {
	s, err := r.subscription()
	if err != nil {
		return nil, err
	}
	r.Title = s.Name
	p := &subscriptionPage{Subscription: &s, Summary: s.Summary(), LimitForm: r.limitForm(&s)}
	concurrently(func() {
		if s.Error != "" {
			return
		}
		var samples []admin.BacklogSample
		if samples, p.ChartError = r.api.BacklogHistory(r.ctx, refOf(&s)); p.ChartError == nil {
			p.Chart = backlogChart(&s, samples)
		}
	}, func() {
		if p.Summary.Consumers > 0 && r.Monitor() {
			p.Links, p.LinksError = consumers(r, &s)
		}
	}, func() {
		if s.DroppedThrough != 0 {
			p.DropLog, p.DropLogError = r.api.Drops(r.ctx, admin.DropsRequest{SubscriptionRef: refOf(&s)})
			slices.Reverse(p.DropLog.Groups)
			p.DropLog.Groups = p.DropLog.Groups[:min(len(p.DropLog.Groups), maxListed)]
		}
	})
	for _, cause := range slices.Sorted(maps.Keys(s.Causes)) {
		p.Drops = append(p.Drops, dropCause{cause, s.Causes[cause]})
	}
	slices.SortStableFunc(p.Drops, func(a, b dropCause) int { return cmp.Compare(b.Messages, a.Messages) })
	p.Findings = r.findings(&s)
	p.MayPeek = r.MayPeek(&s)
	p.MayChange = r.mayChange(&s)
	p.Resumable = slices.ContainsFunc(s.BlockedReasons, func(b admin.BlockedReason) bool {
		return b.Reason == "paused" || b.Reason == "suspended"
	})
	return p, nil
}

func consumers(r *request, s *admin.Subscription) (admin.Links, error) {
	req := admin.ListLinksRequest{Subscription: s.Name}
	req.Limit = maxListed
	if s.Owner != admin.QueueOwner {
		req.User = s.Owner
	}
	return r.api.Links(r.ctx, req)
}

// onSubscription returns an action on the subscription that the URL names. preview may be nil. The confirmation carries the
// subscription's ID, so the action cannot affect another subscription that takes the name after the preview.
func onSubscription(preview func(*request, *admin.Subscription) (*confirmation, error),
	run func(*request, *admin.Subscription) (string, error)) action {
	a := action{run: func(r *request) (string, error) {
		s, err := r.subscription()
		if err != nil {
			return "", err
		}
		return run(r, &s)
	}}
	if preview != nil {
		a.preview = func(r *request) (*confirmation, error) {
			s, err := r.subscription()
			if err != nil {
				return nil, err
			}
			r.http.PostForm.Set("id", fmt.Sprint(s.ID))
			return preview(r, &s)
		}
	}
	return a
}

var subscriptionActions = map[string]action{
	"pause": onSubscription(nil, func(r *request, s *admin.Subscription) (string, error) {
		_, err := r.api.Pause(r.ctx, admin.PauseRequest{SubscriptionRef: refOf(s), For: strings.TrimSpace(r.Form("for"))})
		return "Delivery is paused. New messages are still stored.", err
	}),
	"resume": onSubscription(nil, func(r *request, s *admin.Subscription) (string, error) {
		resumed, err := r.api.Resume(r.ctx, refOf(s))
		if warning := loss.OfResuming(&resumed); warning != "" {
			return "", admin.Errorf(admin.ErrConflict, "resumed, but %s", warning)
		}
		return "Delivery has resumed.", err
	}),
	"seek":      forOwners(onSubscription(previewSeek, seek)),
	"purge":     onSubscription(previewPurge, purge),
	"limits":    forOwners(onSubscription(previewLimits, setLimits)),
	"edit":      onSubscription(previewEdit, editSubscription),
	"skip":      onSubscription(previewSkip, skip),
	"delete":    deleteAction(),
	"redeliver": forOwners(onSubscription(previewRedeliver, redeliver)),
}

func amount(messages, bytes uint64) string {
	return fmt.Sprintf("%s (%s)", human.Plural(messages, "message"), size(float64(bytes)))
}

func previewSeek(r *request, s *admin.Subscription) (*confirmation, error) {
	to := seekTarget(r)
	result, err := r.api.Seek(r.ctx, admin.SeekRequest{SubscriptionRef: refOf(s), To: to, DryRun: true})
	c := &confirmation{
		Question: fmt.Sprintf("Move %s to %s?", s.Name, to), Button: "Seek", Destructive: result.Skipped.Messages > 0,
		Effects: []string{
			"Delivers " + amount(result.Replayed.Messages, result.Replayed.Bytes) + " again.",
			"Drops " + amount(result.Skipped.Messages, result.Skipped.Bytes) + " from the backlog.",
			"Leaves a backlog of " + amount(result.Backlog.Messages, result.Backlog.Bytes) + ".",
		},
	}
	c.Effects = append(c.Effects, sentences(loss.OfUnrecoverable(result.Unrecoverable))...)
	// Make the confirmation submit the previewed position as a sequence number. "latest" or a relative time would advance while
	// the user reads the preview, and the seek would then drop more messages than were shown.
	switch {
	case err != nil:
	case result.Backlog.Messages == 0 && result.Skipped.Messages == 0:
		err = admin.Errorf(admin.ErrConflict, "nothing to do: the backlog is empty, and no message follows that position")
	case to != "earliest":
		c.Fields = url.Values{"position": {fmt.Sprint(cmp.Or(result.FirstSeq, s.LastSeq+1))}}
	}
	return c, err
}

// seekTarget returns the position to seek to. For a confirmed form, that is the sequence number that previewSeek has put in the
// field "position", if any. Otherwise it is the text that the user entered.
func seekTarget(r *request) string {
	if r.Form("confirm") == "yes" && r.Form("position") != "" {
		return r.Form("position")
	}
	return strings.TrimSpace(r.Form("to"))
}

func seek(r *request, s *admin.Subscription) (string, error) {
	result, err := r.api.Seek(r.ctx, admin.SeekRequest{SubscriptionRef: refOf(s), To: seekTarget(r)})
	return fmt.Sprintf("Moved the subscription: %s to deliver again, and %s dropped.",
		human.Plural(result.Replayed.Messages, "message"), human.Count(result.Skipped.Messages)), err
}

func previewPurge(r *request, s *admin.Subscription) (*confirmation, error) {
	result, err := r.api.Purge(r.ctx, admin.PurgeRequest{SubscriptionRef: refOf(s), Through: s.LastSeq, DryRun: true})
	if err == nil && (result.Messages+result.Erased == 0 || s.LastSeq == 0) {
		err = admin.Errorf(admin.ErrConflict, "there is nothing to purge: the backlog is empty")
	}
	return &confirmation{
		Question: "Purge " + s.Name + "?", Button: "Drop " + human.Plural(result.Messages, "message") + loss.AndRecoverable(result.Erased),
		Destructive: true,
		Effects: []string{
			fmt.Sprintf("Drops %s, including %s in flight.", amount(result.Messages, result.Bytes), human.Count(result.InFlight)),
			"Erases them" + loss.AndRecoverable(result.Erased) + ", so that they cannot be redelivered.",
			"Keeps the messages that arrive from now on.",
			"Notifies the subscriber of a gap with the cause operator.",
		},
		Fields: url.Values{"through": {fmt.Sprint(s.LastSeq)}},
	}, err
}

// seq parses a form field that holds a sequence number. Zero is an error, because the API would read 0 as "no bound".
func (r *request) seq(name string) (uint64, error) {
	n, err := parseNumber(name, r.Form(name))
	if err == nil && n == 0 {
		err = admin.Errorf(admin.ErrInvalid, "%s: the sequence number of a message is at least 1", name)
	}
	return n, err
}

func purge(r *request, s *admin.Subscription) (string, error) {
	through, err := r.seq("through")
	if err != nil {
		return "", err
	}
	result, err := r.api.Purge(r.ctx, admin.PurgeRequest{SubscriptionRef: refOf(s), Through: through})
	return "Dropped " + human.Plural(result.Messages, "message") + loss.AndRecoverable(result.Erased) + ".", err
}

// formLimits returns the limits in the form. An empty field leaves the limit unset.
func (r *request) formLimits() (limits model.Limits, err error) {
	for _, f := range model.LimitFields() {
		if text := strings.TrimSpace(r.Form(f.Name)); text != "" {
			if err := f.Set(&limits, text); err != nil {
				return limits, admin.Errorf(admin.ErrInvalid, "%s: %v", f.Name, err)
			}
		}
	}
	if text := r.Form("overflow"); text != "" && text != "none" {
		if limits.Overflow, err = model.ParseOverflow(text); err != nil {
			return limits, admin.Errorf(admin.ErrInvalid, "overflow: %v", err)
		}
	}
	return limits, nil
}

func limitsRequest(r *request, s *admin.Subscription) (req admin.SetLimitsRequest, err error) {
	req = admin.SetLimitsRequest{SubscriptionRef: refOf(s), Reset: r.Form("reset") != "", ClearOverflow: r.Form("overflow") == "none"}
	if req.Limits, err = r.formLimits(); err != nil {
		return req, err
	}
	if req.Limits == (model.Limits{}) && !req.Reset && !req.ClearOverflow {
		return req, admin.Errorf(admin.ErrInvalid, "nothing to change: enter a new value for at least one limit")
	}
	return req, nil
}

func previewLimits(r *request, s *admin.Subscription) (*confirmation, error) {
	req, err := limitsRequest(r, s)
	if err != nil {
		return nil, err
	}
	p, err := r.api.PreviewLimits(r.ctx, req)
	c := &confirmation{Question: "Change the limits of " + s.Name + "?", Button: "Change limits", Destructive: p.Expires}
	for _, limit := range human.LimitChanges(p.Before, p.After) {
		c.Changes = append(c.Changes, change(limit))
	}
	if len(c.Changes) == 0 {
		c.Effects = append(c.Effects, "The limits in force stay the same.")
	}
	for _, cause := range slices.Sorted(maps.Keys(p.Drops)) {
		if d := p.Drops[cause]; d.Messages > 0 {
			c.Effects = append(c.Effects, "Drops "+amount(d.Messages, d.Bytes)+" at once, because of "+cause+".")
			c.Destructive = true
			c.Drops += d.Messages
		}
	}
	if p.Expires {
		c.Effects = append(c.Effects, "Removes the subscription: it has been idle for longer than expires-after.")
	} else if !c.Destructive && !p.Before.StartsLastValue(p.After) {
		c.Effects = append(c.Effects, "Drops no messages from the current backlog.")
	}
	if erased := loss.OfReducedRetention(p); erased != nil {
		c.Effects = append(c.Effects, sentences(erased)...)
		c.Destructive = true
	}
	return c, err
}

func setLimits(r *request, s *admin.Subscription) (string, error) {
	req, err := limitsRequest(r, s)
	if err == nil {
		_, err = r.api.SetLimits(r.ctx, req)
	}
	return "The new limits are in force.", err
}
